"""Jobs with the default interval, which after step 20 is longer than any of these jobs."""

import json
import os
import signal
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import pytest

from everstep.elastic.protocol.messages import DrainRequested, Quiesce
from everstep.trainer.operations.running_job import RunningJob
from tests.add_ons import add_on
from tests.e2e.torchrun.jobs import until
from tests.megatron.support.commands import everstep
from tests.megatron.support.disturbances import signal_the_job, wait_for_growth
from tests.megatron.support.installation import find_optional_packages
from tests.megatron.support.jobs import TINY, check_same_bits, kill, run_job
from tests.megatron.support.reruns import anomalies, wrong

STEPS = 46
FLAGS = *TINY, f"--train-iters {STEPS}"
BOTH_REPLICAS = ["parallel.min_replicas=2"]


def wait_for_the_test(step):
    """A patch: before `step`, the ranks create the file `waiting`, and wait for the file `go`."""
    from everstep.trainer.rank.steps import StepCoordinator

    def begin(steps, number, plain=StepCoordinator.step_begins):
        if number == step:
            Path("waiting").touch()
            until(Path("go").exists)
        plain(steps, number)

    StepCoordinator.step_begins = begin


def run_with_break(folder, step, act, *flags, patches, **options):
    """Return a job, and the result of calling `act` while its ranks wait before `step`."""

    def during_break():
        try:
            until((folder / "waiting").exists)
            return act()
        finally:
            (folder / "go").touch()

    # The job gets this thread, as the fork server ends with the thread that started it.
    with ThreadPoolExecutor(1) as thread:
        acting = thread.submit(during_break)
        patches = [*patches, partial(wait_for_the_test, step)]
        job = run_job(folder, *FLAGS, *flags, settings=BOTH_REPLICAS, patches=patches, **options)
    return job, acting.result()


def plotted_iterations(folder):
    from tensorboard.backend.event_processing.event_file_loader import LegacyEventFileLoader

    files = sorted(folder.glob("curves/events.*"))
    events = (event for file in files for event in LegacyEventFileLoader(str(file)).Load())
    return [it.step for it in events if any(value.tag == "grad-norm" for value in it.summary.value)]


def count_buffers(*numbers):
    """A patch: before these steps, each rank lists its own snapshot buffers and its node's."""
    from everstep.elastic.snapshots.allocated import allocated, buffers_of
    from everstep.trainer.rank.steps import StepCoordinator

    def begin(steps, number, plain=StepCoordinator.step_begins):
        if number + 1 in numbers and (freed := steps._committer.schedule.snapshots._freed):
            freed.result()
        if number in numbers:
            own = [*buffers_of(os.getpid()).values()]
            on_node = round(sum(allocated(steps._assignment.megatron.servers[0])) / own[0])
            with Path("buffers").open("a") as file:
                print(steps._assignment.plan.generation, len(own), on_node, file=file)
        plain(steps, number)

    StepCoordinator.step_begins = begin


def test_progress_is_shown_and_a_kill_ends_on_stocks_bits(stock, tmp_path, monkeypatch):
    def status_of_step_28():
        status = json.loads(everstep("status", tmp_path / "run", "--json").stdout)
        return status if status["trained"] and status["trained"]["step"] == 28 else None

    def look():
        until(lambda: 30 in plotted_iterations(tmp_path))
        return until(status_of_step_28)

    monkeypatch.syspath_prepend(add_on("optional"))
    options = {"faults": [kill(32, "backward", 1, heal_at_step=0)]}
    options["patches"] = [find_optional_packages, partial(count_buffers, 29, STEPS - 1)]
    job, status = run_with_break(tmp_path, 30, look, "--tensorboard-dir curves", **options)

    check_same_bits(job, stock(*FLAGS, ranks=2))
    assert status["step"] == status["progress"]["step"] <= 20
    assert status["trained"]["loss"] == job.run.steps[28]["loss"]
    plan = job.entries("plan")[-1]
    assert (plan["resume_step"], plan["lost_steps"]) == (status["step"] + 1, 0)
    assert job.entries("recovery_checked")[0]["outcome"] == "verified"
    assert plotted_iterations(tmp_path) == [*range(1, STEPS + 1)]

    # The third buffer is there for the first 20 steps of each plan. Rank 0 has stayed.
    assert job.processes[0][0] == job.processes[1][0]
    counts = (tmp_path / "buffers").read_text().splitlines()
    assert counts[:2] == ["1 2 4"] * 2 and counts[-2:] == ["2 2 4"] * 2
    assert status["snapshot_buffers"] == job.entries("snapshot_cost")[-1]["buffers"] == 2


def make_copies_count_as_cheap():
    """A patch: the steps of a tiny model are too short for any copy to cost under 0.1%."""
    from everstep.elastic.snapshots import pace

    pace.CHEAP = 100.0


@pytest.mark.chaos
def test_a_kill_on_two_nodes_is_recovered_and_checked_from_a_local_copy(stock, tmp_path):
    job = run_job(
        tmp_path,
        *FLAGS,
        gpus=1,
        nodes=2,
        faults=[kill(32, "backward", 1, heal_at_step=0)],
        settings=BOTH_REPLICAS,
        patches=[make_copies_count_as_cheap],
    )

    check_same_bits(job, stock(*FLAGS, ranks=2))
    spaced = job.entries("snapshot_interval")[0]
    assert spaced["steps"] > 12 and spaced["local_copies"] == 3
    assert job.entries("plan")[-1]["resume_step"] >= 30
    assert job.entries("recovery_checked")[0]["outcome"] == "verified"
    assert [line["step"] for line in job.run.steps] == [*range(STEPS)]


def end_only_on_request(*numbers):
    """A patch: these steps last until a snapshot is requested. Rank 0 lists those that it takes."""
    from everstep.trainer.rank.steps import StepCoordinator

    def end(steps, step, is_last, plain=StepCoordinator.step_ends):
        if step in numbers:
            until(lambda: steps._committer.schedule._requests)
        exits = plain(steps, step, is_last)
        if steps._committer.schedule.newest == step and steps._assignment.rank == 0:
            with Path("taken").open("a") as file:
                print(step, file=file)
        return exits

    StepCoordinator.step_ends = end


def end_once_written(step, written):
    """A patch: `step` lasts until the snapshot of the step `written` is complete on disk."""
    from everstep.elastic.snapshots.files import newest_on_disk
    from everstep.trainer.rank.steps import StepCoordinator

    def end(steps, number, is_last, plain=StepCoordinator.step_ends):
        if number == step:
            until(lambda: newest_on_disk("saved", lambda snapshot: snapshot.step == written))
        return plain(steps, number, is_last)

    StepCoordinator.step_ends = end


def note_the_snapshot_before_a_save():
    """A patch: the file `written` gets the step that is on disk as a checkpoint begins."""
    from everstep.elastic.snapshots.files import newest_on_disk
    from everstep.trainer.features.checkpoints.saves import RankSaver

    def begin(saver, step, plain=RankSaver.begin, **kwargs):
        Path("written").write_text(str(newest_on_disk("saved").step))
        plain(saver, step, **kwargs)

    RankSaver.begin = begin


def test_a_warning_a_drain_and_sigterm_get_a_snapshot_of_their_step(stock, tmp_path):
    def drain():
        RunningJob(tmp_path / "run").request(DrainRequested(0, "repairs"))

    job, _ = run_with_break(
        tmp_path,
        29,
        drain,
        "--save saved --save-interval 100",
        faults=[kill(24, "forward", 1, kind="xid", args={"code": 63})],
        patches=[
            partial(end_only_on_request, 24, 29, 35),
            partial(signal_the_job, 34, signal.SIGTERM),
            partial(end_once_written, 34, written=29),
            note_the_snapshot_before_a_save,
        ],
    )

    assert job.run.summary["outcome"] == "saved", job.run.output
    reasons = [entry["reason"] for entry in job.entries("snapshot_requested")]
    assert reasons == ["node0/1 has a problem", "node0 drains", "the launcher received SIGTERM"]
    assert {24, 29} <= {*map(int, (tmp_path / "taken").read_text().split())}
    assert [entry["step"] for entry in job.entries("checkpoint")] == [34]
    assert (tmp_path / "written").read_text() == "34"
    assert [line["loss"] for line in job.run.steps] == stock(*FLAGS, ranks=2).losses[:35]


def end_once_told_to_pause(step):
    """A patch: `step` lasts until the rank has the order to pause."""
    from everstep.trainer.rank.steps import StepCoordinator

    received = []

    def receive(steps, message, plain=StepCoordinator.receive):
        plain(steps, message)
        received.append(type(message))

    def end(steps, number, is_last, plain=StepCoordinator.step_ends):
        until(lambda: number != step or Quiesce in received)
        return plain(steps, number, is_last)

    StepCoordinator.receive, StepCoordinator.step_ends = receive, end


@pytest.mark.parametrize("resumes", [False, pytest.param(True, marks=pytest.mark.chaos)])
def test_a_plain_stop_keeps_the_iterations_since_the_last_snapshot(stock, tmp_path, resumes):
    saving = "--save saved --load saved --save-interval 100"
    stop = partial(everstep, "stop", tmp_path / "run", "--no-wait")
    patches = [partial(end_once_told_to_pause, 25)]
    job, _ = run_with_break(tmp_path, 25, stop, saving, patches=patches)

    assert job.run.exit_code == 130, job.run.output
    (written,) = job.entries("snapshot_written")
    assert written["step"] >= 25 and "discards" not in job.run.output
    if resumes:
        job = run_job(tmp_path, *FLAGS, saving, settings=BOTH_REPLICAS)
        assert job.entries("plan")[-1]["resume_step"] == written["step"] + 1
        assert [line["loss"] for line in job.run.steps] == stock(*FLAGS, ranks=2).losses


@pytest.mark.parametrize(
    "interval",
    [
        pytest.param("27", marks=pytest.mark.chaos),
        "100 --non-persistent-ckpt-type global --non-persistent-save-interval 27",
    ],
    ids=["regular", "non-persistent"],
)
def test_a_kill_after_a_save_is_recovered_from_host_memory(stock, tmp_path, interval):
    # Only a regular checkpoint is there for a recovery in the very next step to load.
    faults = [kill(27 if "global" in interval else 32, "backward", 1, heal_at_step=0)]
    saves = f"--save saved --save-interval {interval}"
    job = run_job(tmp_path, *FLAGS, saves, faults=faults, settings=BOTH_REPLICAS)

    check_same_bits(job, stock(*FLAGS, ranks=2))
    plan = job.entries("plan")[-1]
    assert (plan["state_source"], plan["resume_step"]) == ("peers", 27)


@pytest.mark.chaos
def test_a_nan_is_rerun_from_an_older_snapshot_and_its_gpu_is_fenced(stock, tmp_path):
    job = run_job(tmp_path, *FLAGS, gpus=3, spares=1, faults=[wrong(30, 1, persistent=True)])

    # By then the GPU fails every step. The spare starts from the very weights with which it has.
    _, same_gpus, with_spare, *_ = (plan["resume_step"] for plan in job.entries("plan"))
    assert same_gpus == with_spare < 25
    assert [each[:3] for each in anomalies(job)] == [
        (30, "undecided", "redo"),
        (same_gpus, "undecided", "redo"),
        (same_gpus, "persistent", "fence"),
    ]
    check_same_bits(job, stock(*FLAGS, ranks=2))


@pytest.mark.chaos
def test_a_guest_gets_its_gpu_back_and_the_pause_repeats_nothing(tmp_path):
    job = run_job(
        tmp_path,
        *FLAGS,
        "--tensor-model-parallel-size 2",
        gpus=4,
        faults=[kill(2, "backward", 1, heal_at_step=28)],
        settings=["megatron.damaged_replicas=guest"],
        patches=[partial(wait_for_growth, 30)],
    )

    assert job.run.summary["outcome"] == "completed", job.run.output
    _, reduced, grown = job.entries("plan")
    assert reduced["guests"] and job.entries("snapshot_interval")[0]["steps"] > 10
    assert grown["resume_step"] == 32
    assert [line["step"] for line in job.run.steps] == [*range(STEPS)]
