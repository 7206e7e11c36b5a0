"""A guest that dies, hangs or is slow costs no committed step, and only the culprit is blamed."""

import json
import signal
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import psutil
import pytest
from typer.testing import CliRunner

from everstep.trainer.cli.main import app
from everstep.trainer.launch.exit_codes import ExitCode
from tests.e2e.torchrun.jobs import until
from tests.megatron.support.commands import FORGIVING, drain, note_runner
from tests.megatron.support.disturbances import signal_the_job, wait_for_growth
from tests.megatron.support.flags import SHARDED, TP2, TP3
from tests.megatron.support.guests import FLAGS, check_like_stock, degrees, run_with_guests
from tests.megatron.support.jobs import kill
from tests.megatron.support.numbered import SCRIPT
from tests.megatron.support.reruns import anomalies, wrong
from tests.megatron.support.stragglers import IMPATIENT, blamed, stuck

pytestmark = pytest.mark.chaos

SHORT = f"{FLAGS} {SHARDED} {TP2} --global-batch-size 4 --train-iters 9"
LONG = f"{SHORT} --train-iters 24 --lr 0.003"
ONE_MINUTE = "--distributed-timeout-minutes 1"
STEP_PHASES = "forward", "backward", "grad_sync", "optimizer", "vote"

LOSS = kill(1, "forward", replica=1)
"""At TP2 x DP2 on two nodes, this leaves node 1 with nothing but a guest of one rank."""
GUEST, LOST, GUESTS_GPU = {"replica": 1, "slot": 1}, "node1/0", "node1/1"


def run(folder, *flags, faults=(), settings=(), loss=LOSS, gpus=2, nodes=2, **options):
    """A job that has a guest after its `loss`."""
    named = {"faults": [loss, *faults], "settings": (*IMPATIENT, *FORGIVING, *settings)}
    return run_with_guests(folder, *flags, gpus=gpus, nodes=nodes, **named, **options)


@pytest.fixture
def check(stock):
    """Asserts that a job has the results of stock Megatron with these flags."""

    def compare(job, *flags, ranks=4):
        check_like_stock(job, stock(*flags, ranks=ranks, script=SCRIPT, transformer_engine=True))

    return compare


def devices_blamed(job):
    return [device for device, _ in blamed(job)]


def test_a_guest_that_does_not_take_up_its_step_is_named_and_replaced(check, tmp_path):
    job = run(tmp_path, SHORT, faults=[stuck(5, "vote", **GUEST)])

    (hang,) = job.entries("hang")
    assert (hang["devices"], hang["step"]) == ([GUESTS_GPU], 6)
    assert hang["reason"].startswith("guest rank 2 (node1/1) did not reach the collective")
    assert devices_blamed(job) == [LOST, GUESTS_GPU]
    assert degrees(job) == [[2, 2], [2, 1], [2, 1]]
    check(job, SHORT)


@pytest.mark.parametrize("kind", ["sigkill", "sigstop", "stuck"])
def test_a_guest_fails_in_every_phase(check, tmp_path, kind):
    # Four steps apart, so that deadlines are learned. The last two strike in recoveries.
    times = [*zip(range(5, 22, 4), STEP_PHASES, strict=True), (3, "rebuild"), (11, "reshard")]
    faults = [kill(*each, **GUEST, kind=kind, heal_at_step=0) for each in times]
    settings = "health.progress_initial_seconds=60", "health.heartbeat_timeout_seconds=15"
    job = run(tmp_path, LONG, ONE_MINUTE, faults=faults, settings=settings)

    # A process that hangs in a recovery in place may be replaced before its GPU is suspected.
    excused = sum("its start was stuck" in each["reason"] for each in job.entries("quiesce"))
    assert excused <= (0 if kind == "sigkill" else 2)
    assert devices_blamed(job) == [LOST, *[GUESTS_GPU] * (len(faults) - excused)], job.run.output
    missing = {*range(1, 2 + len(faults))} - {each["fault"] for each in job.entries("failure")}
    assert len(missing) == excused and missing <= {len(faults), len(faults) + 1}
    assert degrees(job)[1:] == [[2, 1]] * (1 + len(faults))
    check(job, LONG)


def test_a_slow_guest_a_long_evaluation_a_long_save_and_a_pause_are_no_failures(check, tmp_path):
    def slow(step, phase, seconds, **place):
        return kill(step, phase, **place, kind="slow", args={"seconds": seconds})

    faults = [slow(1, phase, 2, **GUEST) for phase in ("rebuild", "reshard")]
    faults += [slow(5 + number, phase, 2, **GUEST) for number, phase in enumerate(STEP_PHASES)]
    # The guest waits for twice its deadline. The whole ranks have learned none for these.
    faults += [slow(2, "evaluation", 16), slow(10, "checkpoint", 16)]
    job = run(
        tmp_path,
        LONG,
        "--save saved --save-interval 12",
        loss=kill(2, "forward", replica=1, heal_at_step=14),
        faults=faults,
        patches=[partial(wait_for_growth, 19)],
    )

    assert len(job.entries("fault_injected")) == 1 + len(faults)
    assert devices_blamed(job) == [LOST]
    assert not job.entries("stalled") and not job.entries("hang")
    assert degrees(job) == [[2, 2], [2, 1], [2, 2]]
    assert not job.entries("plan")[-1]["redone"]
    check(job, LONG)


def test_the_culprit_is_found_in_either_world_beside_a_guest_of_two_ranks(check, tmp_path):
    flags = f"{LONG} {TP3} --train-iters 34"
    faults = [
        stuck(5, "backward", replica=1, slot=2),
        stuck(9, "backward", slot=1),
        # The second evaluation of its generation, which has a deadline.
        stuck(14, "evaluation", slot=2),
        kill(21, "forward", **GUEST, kind="slow", args={"factor": 8}),
    ]
    settings = ["health.progress_floor_seconds=15", "health.report_seconds=0.2"]
    job = run(tmp_path, flags, ONE_MINUTE, gpus=3, faults=faults, settings=settings)

    names = [
        each["reason"].partition(" did not reach the collective")[0] for each in job.entries("hang")
    ]
    assert names == ["guest rank 4 (node1/2)", "rank 1 (node0/1)", "rank 2 (node0/2)"]
    assert devices_blamed(job) == [LOST, "node1/2", "node0/1", "node0/2"]
    assert {each["device"] for each in job.entries("straggler")} == {GUESTS_GPU}
    assert degrees(job)[1:] == [[3, 2]] * 4
    check(job, flags, ranks=6)


def raise_in_guests():
    """A patch: the script cannot build its data sets in a guest's world."""
    from everstep.trainer.features.reduced_tp.guest import GuestRank

    def refuse(guest, model):
        raise ValueError("the shards of the data need two ranks")

    GuestRank.model_built = refuse


def test_a_guest_that_raises_at_its_start_is_dropped(check, tmp_path):
    job = run(tmp_path, SHORT, patches=[raise_in_guests])

    (refusal,) = job.entries("guests_refused")
    assert "ValueError: the shards of the data need two ranks" in refusal["reason"]
    assert degrees(job) == [[2, 2], [2, 1], [2, 1], [2]]
    assert devices_blamed(job) == [LOST]
    check(job, SHORT)


def test_the_node_that_has_only_the_guest_is_lost_during_an_evaluation(check, tmp_path):
    job = run(tmp_path, SHORT, faults=[kill(3, "vote") | {"target": {"node": 1}}])

    assert degrees(job) == [[2, 2], [2, 1], [2]]
    assert devices_blamed(job) == [LOST, GUESTS_GPU]
    check(job, SHORT)


def test_the_node_of_a_guest_is_drained_without_redoing_a_step(check, tmp_path):
    job = run(tmp_path, SHORT, patches=[partial(drain, 1, 1), partial(wait_for_growth, 5)])

    assert degrees(job) == [[2, 2], [2, 1], [2]]
    assert not job.entries("quiesce")[-1]["urgent"] and not job.entries("plan")[-1]["redone"]
    assert devices_blamed(job) == [LOST]
    check(job, SHORT)


def test_numerical_faults_beside_a_guest_and_in_it_reach_no_update(check, tmp_path):
    def in_guest(step, **args):
        return kill(step, "forward", **GUEST, kind="nan_loss", args=args)

    # The guest's recovery check needs a step to repeat.
    loss = kill(3, "optimizer", replica=1)
    faults = [wrong(4), in_guest(8), in_guest(12, persistent=True)]
    job = run(tmp_path, LONG, loss=loss, faults=faults)

    assert anomalies(job) == [
        (4, "transient", "redo", None),
        (8, "undecided", "redo", None),
        (8, "transient", "continue", None),
        (12, "undecided", "redo", None),
        (12, "undecided", "redo", None),
        (12, "undecided", "redo", GUESTS_GPU),
        (12, "persistent", "fence", GUESTS_GPU),
    ]
    assert "guest" not in job.entries("anomaly")[0]["reason"]
    assert devices_blamed(job) == [LOST, GUESTS_GPU] and not job.entries("guests_refused")
    assert degrees(job) == [[2, 2], *[[2, 1]] * 5, [2]]
    check(job, LONG)


def test_a_step_is_repeated_on_other_gpus_without_the_guest(check, tmp_path):
    flags = f"{SHORT} --global-batch-size 6"
    loss, faults = kill(1, "forward", replica=2), [wrong(4, persistent=True)]
    job = run(tmp_path, flags, gpus=6, nodes=1, loss=loss, faults=faults)

    found = [each[:3] for each in anomalies(job)]
    assert found == [*[(4, "undecided", "redo")] * 5, (4, "persistent", "fence")]
    # The guest's GPU stands in for the one suspect, which then fails in that layout too.
    assert degrees(job) == [[2, 2, 2], *[[2, 2, 1]] * 3, *[[2, 2]] * 3]
    assert sorted(devices_blamed(job)) == ["node0/0", "node0/4"]
    check(job, flags, ranks=6)


def test_ctrl_c_saves_a_job_with_a_guest(stock, tmp_path):
    # A shell ignores SIGINT for what it starts in the background, and the job would too.
    heed = partial(signal.signal, signal.SIGINT, signal.default_int_handler)
    patches = [heed, partial(signal_the_job, 4, signal.SIGINT)]
    job = run(tmp_path, SHORT, "--save saved --save-interval 100", patches=patches)

    assert (job.run.summary["outcome"], job.run.exit_code) == ("saved", ExitCode.SAVED)
    assert degrees(job) == [[2, 2], [2, 1]] and devices_blamed(job) == [LOST]
    saved = int((tmp_path / "saved/latest_checkpointed_iteration.txt").read_text())
    losses = stock(SHORT, ranks=4, script=SCRIPT, transformer_engine=True).losses
    assert [line["loss"] for line in job.run.steps] == pytest.approx(losses[:saved], abs=1e-5)
    assert saved == 6 and not job.run.left_over


def test_a_campaign_strikes_a_guest(tmp_path):
    def strike():
        steps = tmp_path / "run/steps.jsonl"
        # This seed draws the slot of the lost GPU first, and then that of the guest.
        campaign = f"chaos {steps.parent} --yes --kinds raise --mtbf 0 --seed 16 --json"
        try:
            until(lambda: steps.exists() and steps.read_text().count("\n") > 2)
            return CliRunner().invoke(app, campaign.split())
        finally:
            psutil.Process(int((tmp_path / "runner").read_text())).children()[0].terminate()

    with ThreadPoolExecutor(1) as thread:
        striking = thread.submit(strike)
        run(tmp_path, SHORT, "--train-iters 100000 --eval-interval 100000", patches=[note_runner])

    found = striking.result()
    assert found.exit_code == 0, (found.output, found.exception)
    report = json.loads(found.stdout)
    assert report["all"]["found"] == 1, report
    assert report["faults"][0]["target"] == GUEST | {"stage": 0}
