"""A job whose processes are all killed resumes unchanged when the same command runs again.

What it goes on from is a checkpoint, so some steps are taken again: their losses and samples are
those of a job that was left alone, bit for bit at the same layout.
"""

from __future__ import annotations

import contextlib
import os
import random
import signal
from collections.abc import Sequence
from pathlib import Path

import pytest
import yaml

from everstep.elastic.run_files.tail import Tail
from tests.own_loop.jobs.checks import check_comparison
from tests.support.launcher import (
    ONE_PIECE,
    SMALL_JOB,
    Launch,
    Run,
    launch,
    pause,
    run_job,
    wait_until_gone,
)

pytestmark = pytest.mark.chaos

STEPS, EVERY = 16, 3
TWO_WORKERS = (
    "cluster.nodes=1",
    "cluster.devices_per_node=2",
    "parallel.tensor=1",
    f"train.steps={STEPS}",
    f"checkpoint.every_steps={EVERY}",
)


@pytest.fixture(scope="module")
def calm(tmp_path_factory: pytest.TempPathFactory) -> Run:
    """The job with two workers, left alone."""
    run = run_job(tmp_path_factory.mktemp("whole") / "calm", overrides=TWO_WORKERS)
    assert run.exit_code == 0, run.output
    return run


def command(directory: Path, *overrides: str, faults: Path | None = None) -> list[str]:
    config = directory / "job.yaml"
    config.write_text(yaml.safe_dump(SMALL_JOB))
    settings = [part for each in overrides for part in ("--set", each)]
    injected = ["--faults", str(faults)] if faults else []
    return ["run", str(config), "--run-dir", str(directory / "run"), *settings, *injected]


def kill_all(started: Launch) -> None:
    """SIGKILL to every process of the job, the launcher first or last, as it happens."""
    pids = [started.process.pid, *started.descendants()]
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)


def wait_for_moment(started: Launch, run_dir: Path, rng: random.Random) -> str:
    """Wait for something that happens in a job of TWO_WORKERS; returns what it was."""
    moment = rng.choice(["start", "step", "step", "step", "save", "seal"])
    step = rng.randrange(STEPS - 1)
    location = run_dir / "checkpoints"
    match moment:
        case "start":
            started.wait_for_file(run_dir / "logs" / "node0-1.1.log")
        case "step":
            started.wait_for_lines(run_dir / "steps.jsonl", step + 1)
        case "save":
            # Not that of a certain step: it is left out while the one before is still written.
            began = f"step-{step:09}"
            started.wait_for(
                location / "new", lambda: any(each.name > began for each in location.glob("*"))
            )
        case "seal":
            wait_for_checkpoint(started, run_dir, step=step)
    return f"{moment}, step {step}"


def wait_for_checkpoint(
    started: Launch, run_dir: Path, *, step: int = 0, generation: int = 0
) -> int:
    """Wait until a checkpoint is complete of such a step and generation, or later ones; returns the
    generation."""
    journal = run_dir / "journal.jsonl"

    def found() -> list[int]:
        saved = (each for each in Tail(journal).read() if each["event"] == "checkpoint")
        known = ((each["step"], each["generation"]) for each in saved)
        return [later for each, later in known if each >= step and later >= generation]

    started.wait_for(journal, lambda: bool(found()))
    return found()[0]


def go_on(arguments: Sequence[str], run_dir: Path) -> Run:
    """Run the command to the end of the job."""
    with launch(arguments) as started:
        output = started.output.read()
        return Run(run_dir, started.process.wait(), output, started.left_over())


def check_whole(run: Run) -> None:
    """Assert that the job is complete, and that its files have each step once."""
    assert run.exit_code == 0, run.output
    assert run.left_over == ()
    assert run.summary["outcome"] == "completed"
    assert [step["step"] for step in run.steps] == list(range(len(run.steps)))
    assert run.summary["committed_steps"] == len(run.steps)


@pytest.mark.parametrize("seed", range(10))
def test_killed_at_a_random_moment_it_ends_as_if_left_alone(
    tmp_path: Path, calm: Run, seed: int
) -> None:
    arguments = command(tmp_path, *TWO_WORKERS)
    with launch(arguments) as started:
        moment = wait_for_moment(started, tmp_path / "run", random.Random(seed))
        kill_all(started)
    run = go_on(arguments, tmp_path / "run")
    print(f"killed at: {moment}")
    check_whole(run)
    check_comparison(run.directory, calm.directory, tolerance=0.0)


def test_it_goes_on_while_workers_of_the_killed_launcher_may_still_end(
    tmp_path: Path, calm: Run
) -> None:
    arguments = command(tmp_path, *TWO_WORKERS)
    with launch(arguments) as started:
        started.wait_for_lines(tmp_path / "run" / "steps.jsonl", 5)
        os.kill(started.process.pid, signal.SIGKILL)
        run = go_on(arguments, tmp_path / "run")
    check_whole(run)
    check_comparison(run.directory, calm.directory, tolerance=0.0)


def test_all_workers_killed_at_once_are_replaced_and_go_on(tmp_path: Path, calm: Run) -> None:
    with launch(command(tmp_path, *TWO_WORKERS)) as started:
        started.wait_for_lines(tmp_path / "run" / "steps.jsonl", 5)
        for worker in [started.worker(0, index) for index in range(2)]:
            os.kill(worker, signal.SIGKILL)
        output = started.output.read()
        run = Run(tmp_path / "run", started.process.wait(), output, started.left_over())
    check_whole(run)
    assert len(run.summary["restores"]) == 1, run.summary
    check_comparison(run.directory, calm.directory, tolerance=0.0)


@pytest.mark.parametrize("store", ["memory", "etcd"])
def test_sigterm_to_all_saves_first_and_no_step_is_lost(
    tmp_path: Path, calm: Run, store: str
) -> None:
    (tmp_path / "faults.yaml").write_text(yaml.safe_dump([pause(7, seconds=3)]))
    seldom = "checkpoint.every_steps=1000"
    arguments = command(
        tmp_path, *TWO_WORKERS, seldom, f"store.kind={store}", faults=tmp_path / "faults.yaml"
    )
    with launch(arguments) as started:
        started.wait_for_lines(tmp_path / "run" / "steps.jsonl", 5)
        worker = started.worker(0, 0)
        assert worker in started.descendants()
        assert "#1 rank 0 replica 0 slot 0" in Path(f"/proc/{worker}/cmdline").read_text()
        # Not even a new name of its directory splits the run.
        (tmp_path / "run").rename(tmp_path / "renamed")
        for pid in (started.process.pid, *started.descendants(), started.process.pid):
            os.kill(pid, signal.SIGTERM)
        output = started.output.read()
        assert started.process.wait() == 18, output
        assert started.left_over() == ()
    saved = Run(tmp_path / "renamed", 18, output, ())
    assert saved.summary["outcome"] == "saved"
    committed = saved.summary["committed_steps"]
    assert 5 <= committed < STEPS
    run = go_on(arguments, tmp_path / "run")
    assert f"{committed} committed steps. The job resumes at step {committed}" in run.output
    check_whole(run)
    assert run.summary["lost_steps"] == 0
    struck = [entry for entry in run.journal if entry["event"] == "fault_injected"]
    assert len(struck) == 1
    check_comparison(run.directory, calm.directory, tolerance=0.0)


def test_each_layout_goes_on_from_the_one_before(tmp_path: Path) -> None:
    """TP4 x 2 loses a slot for good; what TP3 + TP4 saved goes on at TP2 x 2, then at TP1, PP2."""
    steps = f"train.steps={STEPS}"
    whole = run_job(tmp_path / "calm", overrides=[*ONE_PIECE, steps])
    lost = {
        "at_step": 1,
        "target": {"replica": 0, "slot": 3},
        "kind": "sigkill",
        "phase": "forward",
    }
    faults = tmp_path / "faults.yaml"
    faults.write_text(yaml.safe_dump([lost]))
    saves = (steps, f"checkpoint.every_steps={EVERY}")
    smaller = ("cluster.nodes=1", "cluster.devices_per_node=4", "parallel.tensor=2")
    two = ("cluster.nodes=1", "cluster.devices_per_node=2", "parallel.tensor=1")
    saved_in = 1
    for arguments in (
        command(tmp_path, *saves, faults=faults),
        command(tmp_path, *saves, *smaller),
    ):
        with launch(arguments) as started:
            saved_in = wait_for_checkpoint(started, tmp_path / "run", generation=saved_in + 1)
            kill_all(started)
    last = command(tmp_path, *saves, *two, "parallel.pipeline=2", "parallel.replicas=1")
    run = go_on(last, tmp_path / "run")
    check_whole(run)
    degrees = [step["degrees"] for step in run.steps]
    for each in ([[3], [4]], [[2], [2]], [[1, 1]]):
        assert each in degrees, degrees
    with launch(["compare", str(run.directory), str(whole.directory), "--tolerance", "1e-9"]) as it:
        assert it.process.wait() == 0, it.output.read()


def test_with_etcd_the_same_command_goes_on(tmp_path: Path, calm: Run) -> None:
    arguments = command(tmp_path, *TWO_WORKERS, "store.kind=etcd", "store.controllers=1")
    with launch(arguments) as started:
        started.wait_for_lines(tmp_path / "run" / "steps.jsonl", 7)
        kill_all(started)
        assert wait_until_gone(started.descendants(), timeout_seconds=30) == []
    run = go_on(arguments, tmp_path / "run")
    check_whole(run)
    check_comparison(run.directory, calm.directory, tolerance=0.0)
