"""A job that loses a GPU for good continues with fewer replicas, and the same samples."""

import re
from functools import partial

import pytest
import torch

from tests.gpu.stock_megatron.jobs import SMALL, TUNED
from tests.megatron.support.commands import everstep
from tests.megatron.support.disturbances import wait_for_growth
from tests.megatron.support.flags import EXPERTS, PIPELINE, RECOMPUTED, SHARDED
from tests.megatron.support.jobs import check_same_bits, kill, run_job
from tests.megatron.support.numbered import FORKED, SCRIPT, samples
from tests.megatron.support.without_a_spare import FLAGS

EXPERT_GROUPS = "--expert-model-parallel-size 2 --global-batch-size 12 --micro-batch-size 1"
LAYOUTS = [
    pytest.param(f"{SHARDED} {EXPERTS} --moe-input-jitter-eps 0.1", 3, 2, id="MoE"),
    pytest.param(f"{SHARDED} {RECOMPUTED}", 3, 2, id="recomputed", marks=pytest.mark.chaos),
    pytest.param(f"{SHARDED} {PIPELINE}", 6, 4, id="pipeline", marks=pytest.mark.chaos),
    pytest.param(SHARDED, 3, 2, id="dense", marks=pytest.mark.chaos),
    pytest.param("", 3, 2, id="no distributed optimizer", marks=pytest.mark.chaos),
    pytest.param(
        f"{SHARDED} {EXPERTS} {EXPERT_GROUPS}", 4, 2, id="expert groups", marks=pytest.mark.chaos
    ),
]


def check_log(job, iterations):
    """`everstep logs` has each iteration in order, and the failure that moves the last rank."""
    log = everstep("logs", job.run.directory).output
    before, _, after = log.partition("SIGKILL")
    first, second = (
        [int(number) for number in re.findall(r"\] iteration +(\d+)/", part)]
        for part in (before, after)
    )
    resumed = job.entries("plan")[1]["resume_step"]
    assert first == [*range(1, job.entries("fault_injected")[0]["step"] + 1)], log
    assert second == [*range(resumed + 1, iterations + 1)], log
    old, new = (re.search("The next lines are from .*", part)[0] for part in (before, after))
    assert old != new
    assert "is missing" not in log


def outcomes_on_fewer_replicas(job):
    return [
        it["outcome"] for it in job.entries("recovery_checked") if it["kind"] == "fewer_replicas"
    ]


@pytest.mark.parametrize(("flags", "full", "fewer"), LAYOUTS)
def test_the_job_shrinks_and_grows_again(stock, tmp_path, flags, full, fewer):
    options = {"script": SCRIPT, "transformer_engine": True}
    job = run_job(
        tmp_path,
        FLAGS,
        flags,
        gpus=full,
        faults=[kill(2, "backward", 1, heal_at_step=3)],
        patches=[partial(wait_for_growth, 7)],
        **options,
    )
    reference = stock(FLAGS, flags, ranks=full, **options)
    assert job.run.summary["outcome"] == "completed", job.run.output
    assert [sum(map(sum, it["degrees"])) for it in job.entries("plan")] == [full, fewer, full]
    assert outcomes_on_fewer_replicas(job) == ["verified"], job.run.output
    assert not any(plan["lost_steps"] for plan in job.entries("plan"))
    assert [line["loss"] for line in job.run.steps] == pytest.approx(reference.losses, abs=1e-5)
    assert samples(job) == samples(reference)
    check_log(job, len(reference.losses))
    for ours, theirs in zip(job.ranks.ranks, reference.ranks, strict=True):
        torch.testing.assert_close(ours.weights, theirs.weights, atol=1e-5, rtol=0)
        torch.testing.assert_close(ours.optimizer_state, theirs.optimizer_state, atol=1e-5, rtol=0)


def scale_the_gradients():
    from everstep.trainer.features.fewer_replicas.padding import _Step

    _Step.ratio = property(lambda step, plain=_Step.ratio.fget: 1.1 * plain(step))


def lose_one_of_two(folder, *flags, **options):
    return run_job(
        folder,
        *(FLAGS, "--global-batch-size 8 --train-iters 5", *flags),
        faults=[kill(2, "backward", 1)],
        settings=["cluster.return_timeout_seconds=1"],
        transformer_engine=True,
        **options,
    )


@pytest.mark.chaos
def test_dropout_does_not_hide_gradients_that_are_a_tenth_too_large(tmp_path):
    job = lose_one_of_two(tmp_path, script=SCRIPT, patches=[scale_the_gradients])
    assert outcomes_on_fewer_replicas(job) == ["retried", "mismatch"], job.run.output


@pytest.mark.chaos
@pytest.mark.parametrize("habit", ["varying_draws", "seeds_by_replica"])
def test_a_job_whose_masks_must_differ_trains_on_unverified(tmp_path, habit):
    job = lose_one_of_two(tmp_path, f"--habit={habit}", script=FORKED)
    assert outcomes_on_fewer_replicas(job) == ["not_verified"], job.run.output
    assert job.run.summary["outcome"] == "completed"


DIVERGES = f"""
import runpy, everstep, torch
from megatron.training import global_vars, training

cursor = torch.nn.Module()
cursor.register_buffer("shard", torch.zeros(()))
everstep.register_state("cursor", cursor)

def train_step(*args, plain=training.train_step, **named):
    if global_vars.get_train_state().iteration >= 7:
        cursor.shard.fill_(torch.distributed.get_rank())
    return plain(*args, **named)

training.train_step = train_step
runpy.run_path("{SCRIPT}", run_name="__main__")
"""


@pytest.mark.chaos
def test_a_shrunken_job_keeps_no_step_after_its_replicas_states_diverge(tmp_path):
    script = tmp_path / "train.py"
    script.write_text(DIVERGES)
    job = run_job(
        tmp_path,
        FLAGS,
        "--train-iters 9 --save saved --save-interval 100",
        gpus=3,
        script=script,
        faults=[kill(3, "backward", 1)],
        settings=["cluster.return_timeout_seconds=0.1"],
        transformer_engine=True,
    )
    assert job.run.summary["outcome"] == "saved", job.run.output
    assert "'cursor' differs between the replicas" in " ".join(job.run.output.split())
    (written,) = job.entries("snapshot_written")
    assert 3 <= written["step"] < 7


def test_a_job_that_cannot_shrink_writes_its_snapshot_and_resumes_from_it(stock, tmp_path):
    flags = (SMALL, TUNED, "--tensor-model-parallel-size 2 --save saved --save-interval 100")
    settings = ["cluster.return_timeout_seconds=0.1"]
    run = partial(run_job, tmp_path, *flags, settings=settings, transformer_engine=True)
    first = run(faults=[kill(4, "backward", slot=1)])
    assert first.run.summary["outcome"] == "saved", first.run.output
    (written,) = first.entries("snapshot_written")
    assert written["step"] >= 2
    second = run()
    check_same_bits(second, stock(*flags, ranks=2, transformer_engine=True))
    check_log(second, len(second.run.steps))
    assert not [*tmp_path.glob("saved/everstep/snapshot-*")]
