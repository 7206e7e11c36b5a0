"""A run whose files cannot be written trains on, and has them all once they can be."""

from __future__ import annotations

import json
import os
import resource
import signal
import sys
from pathlib import Path

import pytest
import yaml

from tests.support.launcher import ONE_PIECE, SMALL_JOB, Launch, launch, wait_for_file

WITHOUT_SPOOL = sys.executable, "-c", "from everstep.trainer.cli.main import app; app()"
"""Unlike a full disk, a limit on the size of files would also stop the launcher's spool."""


@pytest.fixture
def arguments(tmp_path: Path) -> list[str]:
    config = tmp_path / "job.yaml"
    config.write_text(yaml.safe_dump(SMALL_JOB))
    given = ["run", str(config), "--run-dir", str(tmp_path / "run")]
    for override in (*ONE_PIECE, "train.steps=1000000"):
        given += ["--set", override]
    return given


def limit_files(started: Launch, most_bytes: int) -> None:
    """Nobody who leads may write a file beyond so many bytes, as on a full disk."""
    commands = {pid: Path(f"/proc/{pid}/cmdline").read_bytes() for pid in started.descendants()}
    controllers = [pid for pid, command in commands.items() if b"\0controller\0" in command]
    for pid in controllers or [started.process.pid]:
        _, hard = resource.prlimit(pid, resource.RLIMIT_FSIZE)
        resource.prlimit(pid, resource.RLIMIT_FSIZE, (most_bytes, hard))


def steps_of(run_dir: Path) -> list[int]:
    return [json.loads(line)["step"] for line in (run_dir / "steps.jsonl").open()]


@pytest.mark.parametrize("store", ["memory", pytest.param("etcd", marks=pytest.mark.chaos)])
def test_files_are_whole_when_there_is_room_again(
    store: str, tmp_path: Path, arguments: list[str]
) -> None:
    target, moved = tmp_path / "run", tmp_path / "moved"
    with launch([*arguments, "--set", f"store.kind={store}"], WITHOUT_SPOOL) as started:
        started.wait_for_line("Generation 1 is running")
        limit_files(started, 2000)
        started.wait_for_line("cannot be written")
        if store == "memory":
            # On etcd, steps are shown as the files have them.
            started.wait_for_line("step ")
        limit_files(started, resource.RLIM_INFINITY)
        started.wait_for_line("can be written again")
        target.rename(moved)
        wait_for_file(target / "steps.jsonl")
        os.kill(started.process.pid, signal.SIGINT)
        output = started.output.read()
        assert started.process.wait() == 18, output
    steps = steps_of(moved)
    assert steps == list(range(len(steps)))
    assert target.resolve() == moved
    summary = json.loads((target / "summary.json").read_text())
    assert (summary["outcome"], summary["committed_steps"]) == ("saved", len(steps))


@pytest.mark.chaos
def test_a_run_that_ends_without_its_files_says_so(tmp_path: Path, arguments: list[str]) -> None:
    with launch(arguments, WITHOUT_SPOOL) as started:
        wait_for_file(tmp_path / "run" / "journal.jsonl")
        limit_files(started, 0)
        started.wait_for_line("step ")
        os.kill(started.process.pid, signal.SIGINT)
        output = started.output.read()
        assert started.process.wait() == 4, output
        assert started.left_over() == ()
    assert "Traceback" not in output
    end, hint = output.splitlines()[-2:]
    assert "the launcher received SIGINT" in end and "File too large" in end
    assert hint == "everstep: To resume the run, repeat the command."
