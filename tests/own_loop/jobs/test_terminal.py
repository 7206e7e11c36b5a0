"""No terminal, pager or log reader ends a job, and a signal that is ignored stays ignored."""

from __future__ import annotations

import json
import os
import pty
import signal
import subprocess
from pathlib import Path

import pytest
import yaml

from tests.support.launcher import EVERSTEP, ONE_PIECE, SMALL_JOB, launch, wait_for_file


def command(tmp_path: Path, *overrides: str) -> list[str]:
    config = tmp_path / "job.yaml"
    config.write_text(yaml.safe_dump(SMALL_JOB))
    settings = [part for each in (*ONE_PIECE, *overrides) for part in ("--set", each)]
    return ["run", str(config), *settings, "--run-dir", str(tmp_path / "run")]


def outcome(tmp_path: Path) -> str:
    return str(json.loads((tmp_path / "run" / "summary.json").read_text())["outcome"])


@pytest.mark.chaos
@pytest.mark.parametrize("store", ["memory", "etcd"])
def test_a_reader_that_leaves_ends_nothing(tmp_path: Path, store: str) -> None:
    with launch(command(tmp_path, f"store.kind={store}")) as started:
        started.wait_for_line("Starting 1 worker")
        started.output.close()
        assert started.process.wait() == 0
        assert started.left_over() == ()
    assert outcome(tmp_path) == "completed"


def test_a_terminal_that_is_lost_ends_nothing(tmp_path: Path) -> None:
    # The command leads the terminal's session, so the kernel sends it SIGHUP.
    pid, terminal = pty.fork()
    if pid == 0:
        os.execv(EVERSTEP, [str(EVERSTEP), *command(tmp_path)])
    wait_for_file(tmp_path / "run" / "journal.jsonl")
    os.close(terminal)
    _, status = os.waitpid(pid, 0)
    assert os.waitstatus_to_exitcode(status) == 0
    assert outcome(tmp_path) == "completed"


@pytest.mark.chaos
def test_an_ignored_signal_stays_ignored(tmp_path: Path) -> None:
    arguments = command(tmp_path, "train.steps=100000")
    quiet = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "text": True}
    shell = ["sh", "-c", "trap '' INT HUP; exec \"$@\"", "sh", str(EVERSTEP)]
    with subprocess.Popen([*shell, *arguments], start_new_session=True, **quiet) as process:
        assert process.stdout is not None
        lines = iter(process.stdout)
        assert any("Generation 1 is running" in line for line in lines)
        for number in (signal.SIGHUP, signal.SIGINT):
            os.killpg(process.pid, number)
        assert any("step 100/" in line for line in lines)
        process.terminate()
        rest = process.stdout.read()
        assert process.wait() == 18
    assert "SIGTERM" in rest
    assert outcome(tmp_path) == "saved"
