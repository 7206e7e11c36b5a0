"""A job in a container runs Slurm's commands in the shell that the manual's lines start."""

import os
import re
import signal
import subprocess

import pytest

from everstep.elastic.allocation import host_shell, slurm
from tests.emulator import ROOT

SQUEUE = """#!/bin/sh
echo "a warning" >&2
case $3 in
--jobs=7) [ "$SLURM_TIME_FORMAT" = %s ] && echo 90000 ;;
--jobs=8) exec tail -f /dev/null ;;
*) echo "Invalid job id: $3" >&2; exit 1 ;;
esac
"""


@pytest.fixture
def pipes(tmp_path, monkeypatch):
    monkeypatch.setenv(host_shell.PIPES, str(tmp_path / "pipes"))
    host_shell.host_shell.cache_clear()
    yield tmp_path / "pipes"
    host_shell.host_shell.cache_clear()


@pytest.fixture
def shell(pipes, tmp_path, monkeypatch):
    (tmp_path / "squeue").write_text(SQUEUE)
    (tmp_path / "squeue").chmod(0o755)
    line = re.search(r"sh -c '(mkfifo .*?)'", (ROOT / "docs/slurm.md").read_text())[1]
    outside = os.environ | {"PATH": f"{tmp_path}:{os.environ['PATH']}"}
    with subprocess.Popen(["sh", "-c", line, pipes], env=outside) as process:
        monkeypatch.setenv("PATH", "")
        yield process
        process.kill()


def test_commands_answer_after_the_jobs_signals_and_leave_no_pipes(shell, tmp_path):
    assert not [*slurm.missing_commands()]
    assert slurm.end_time("7") == 90000
    assert not [*tmp_path.glob("pipes*")]
    assert host_shell.PIPES not in os.environ
    shell.send_signal(signal.SIGTERM)
    shell.send_signal(signal.SIGUSR1)
    assert slurm.end_time("7") == 90000


def test_command_that_fails_or_hangs_costs_only_its_own_answer(shell, monkeypatch, caplog):
    assert slurm.end_time("it's $HOME; exit") is None
    assert "Invalid job id: --jobs=it's $HOME; exit" in caplog.text
    with monkeypatch.context() as patch:
        patch.setattr(slurm, "COMMAND_SECONDS", 0.1)
        assert slurm.end_time("8") is None
    assert slurm.end_time("7") == 90000


def test_shell_that_has_died_gives_no_answer(shell):
    assert slurm.end_time("7") == 90000
    shell.kill()
    shell.wait()
    assert slurm.end_time("7") is None


def test_job_starts_with_a_warning_if_no_shell_comes(pipes, monkeypatch, caplog):
    monkeypatch.setattr(host_shell, "START_SECONDS", 0.01)
    monkeypatch.setenv("PATH", "")
    assert [*slurm.missing_commands()]
    assert f"{pipes}.in" in caplog.text
