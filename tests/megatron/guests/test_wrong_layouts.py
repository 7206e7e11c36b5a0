"""If the hooks for fewer replicas or reduced TP fail, the check of the recovery stops the step."""

import pytest

from tests.megatron.support.guest_bugs import added_twice
from tests.megatron.support.guests import FLAGS, check_like_stock, degrees, run_with_guests
from tests.megatron.support.jobs import kill
from tests.megatron.support.numbered import FORKED

pytestmark = pytest.mark.chaos

JOB = f"{FLAGS} --train-iters 5 --eval-iters 0"
LOSS = kill(2, "optimizer", replica=1)
"""By this phase, the snapshot of the step before is taken, but not committed."""


def miss_the_scripts_schedule():
    from everstep.trainer.features.fewer_replicas.padding import Padding

    Padding._run_step = lambda _, schedule, **kwargs: schedule(**kwargs)


def count_no_microbatches():
    from everstep.trainer.features.fewer_replicas.audit import Audit

    Audit.problems = lambda _: iter(())


def added_after_the_scripts_mask():
    from everstep.trainer.features.reduced_tp.guest_exchange import GuestExchange

    add, end = GuestExchange.gradients_reduced, GuestExchange.passes_ended
    GuestExchange.gradients_reduced = lambda _: None
    GuestExchange.passes_ended = lambda exchange, *args: (add(exchange), end(exchange, *args))


def verdicts(job):
    return [(entry["kind"], entry["outcome"]) for entry in job.entries("recovery_checked")]


@pytest.mark.parametrize(
    ("flags", "patches", "reason"),
    [
        pytest.param("", [count_no_microbatches], "gradient norm", id="by the repeated step"),
        pytest.param("--hidden-dropout 0.1", [], "bypassed the schedule", id="despite dropout"),
    ],
)
def test_half_a_batch_is_never_committed(tmp_path, flags, patches, reason):
    job = run_with_guests(
        tmp_path,
        f"{JOB} {flags} --habit=own_schedule --save saved --save-interval 100",
        script=FORKED,
        faults=[LOSS],
        patches=[miss_the_scripts_schedule, *patches],
        settings=["cluster.return_timeout_seconds=1"],
    )
    *_, last = (it for it in job.entries("recovery_checked") if it["kind"] != "in_place")
    assert (last["kind"], last["outcome"]) == ("fewer_replicas", "mismatch"), job.run.output
    assert reason in last["reason"]
    assert ("in_place", "mismatch") not in verdicts(job)
    assert job.run.summary["outcome"] != "completed"
    assert [line["step"] for line in job.run.steps] in ([0], [0, 1])


def miss_the_full_size():
    """As if Megatron had renamed the method from which it derives its microbatches."""
    from everstep.trainer.features.fewer_replicas.world import World

    World.batch_parallel_size.__code__ = (lambda self, call: call()).__code__


def miscount_iteration_5():
    from megatron.training import training

    from everstep.trainer.hooks import library

    def count(*args, plain=training._get_samples_seen_in_iteration):
        return plain(*args) - (library.current().current_step() == 4)

    training._get_samples_seen_in_iteration = count


@pytest.mark.parametrize(
    ("bug", "wrong_step", "reason"),
    [(miss_the_full_size, 2, "trained on 8"), (miscount_iteration_5, 4, "counted 3")],
)
def test_wrong_samples_cost_the_layout_with_no_step_to_repeat(tmp_path, bug, wrong_step, reason):
    job = run_with_guests(
        tmp_path,
        f"{JOB} --num-layers 1 --global-batch-size 4 --save saved --save-interval 2",
        faults=[LOSS],
        patches=[bug],
        settings=["cluster.return_timeout_seconds=1"],
    )
    *_, last = (it for it in job.entries("recovery_checked") if it["kind"] != "in_place")
    assert (last["kind"], last["outcome"]) == ("fewer_replicas", "mismatch"), job.run.output
    assert f"iteration {wrong_step + 1} {reason} samples instead of 4" in last["reason"]
    assert [line["step"] for line in job.run.steps] == [*range(wrong_step)]
    assert max(tmp_path.glob("saved/iter_*")).name == f"iter_{wrong_step:07}"


@pytest.mark.parametrize(
    ("choice", "kind", "outcome"),
    [("auto", "fewer_replicas", "verified"), ("guest", "reduced_tp", "not_verified")],
)
def test_a_job_with_dropout_gets_a_guest_only_on_request(tmp_path, choice, kind, outcome):
    flags = f"{JOB} --tensor-model-parallel-size 2 --hidden-dropout 0.1"
    settings = [f"megatron.damaged_replicas={choice}"]
    job = run_with_guests(tmp_path, flags, gpus=4, faults=[LOSS], settings=settings)
    assert [it for it in verdicts(job) if it[0] != "in_place"] == [(kind, outcome)]
    assert ("--hidden-dropout draws other" in " ".join(job.run.output.split())) == (
        choice == "auto"
    )


@pytest.mark.parametrize("bug", [added_after_the_scripts_mask, added_twice])
def test_a_guest_with_wrong_gradients_is_dropped_and_frozen_rows_stay(stock, tmp_path, bug):
    flags = f"{JOB} --tensor-model-parallel-size 2 --habit=frozen_rows"
    job = run_with_guests(tmp_path, flags, gpus=4, script=FORKED, faults=[LOSS], patches=[bug])
    assert verdicts(job) == [
        ("in_place", "retried"),
        ("reduced_tp", "retried"),
        ("in_place", "not_verified"),
        ("reduced_tp", "mismatch"),
        ("fewer_replicas", "verified"),
    ], job.run.output
    assert degrees(job) == [[2, 2], [2, 1], [2, 1], [2, 1], [2]]
    check_like_stock(job, stock(flags, ranks=4, script=FORKED, transformer_engine=True))
