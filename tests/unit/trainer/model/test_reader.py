"""The process that reads a script is started early, and used only if a new one would be alike."""

import json
import subprocess
import sys

import pytest

from everstep.trainer.model import reader

READ = f"{reader.READING}:read"


@pytest.fixture
def processes(monkeypatch):
    """The readers so far, beginning with the early one. Each only repeats its request."""
    started = []

    def start(_command, plain=subprocess.Popen, **options):
        started.append(plain(["sh", "-c", "cat"], **options))
        return started[-1]

    monkeypatch.setattr(subprocess, "Popen", start)
    monkeypatch.setenv("RANK", "0")
    reader.start_early()
    yield started
    assert None not in [process.returncode for process in started]


def test_first_read_uses_the_early_process_and_gives_it_the_code(processes, monkeypatch):
    monkeypatch.setenv("EVERSTEP_CODE", "archive")
    monkeypatch.delenv("RANK")
    # pytest sets this variable again after the fixtures.
    monkeypatch.delenv("PYTEST_CURRENT_TEST")
    request, question = reader.ask(READ, b"?", {"EVERSTEP_CODE": "archive"}).stdout.splitlines()
    function, removed, variables = json.loads(request)
    assert (function, question, variables) == (READ, b"?", {"EVERSTEP_CODE": "archive"})
    assert "RANK" in removed
    assert len(processes) == 1


@pytest.mark.parametrize("change", ["variable", "path", "folder", "death", "age", "wrapper"])
def test_early_process_is_replaced_after_a_change(processes, monkeypatch, tmp_path, change):
    monkeypatch.delenv("PYTEST_CURRENT_TEST")
    match change:
        case "variable":
            monkeypatch.setenv("RANK", "1")
        case "path":
            monkeypatch.syspath_prepend(tmp_path)
        case "folder":
            monkeypatch.chdir(tmp_path)
        case "age":
            monkeypatch.setattr(reader, "MAX_SECONDS", 0)
        case "death":
            processes[0].kill()
    assert reader.ask(READ, b"?", {}, ["env"] * (change == "wrapper")).stdout.endswith(b"?")
    assert len(processes) == 2


def test_a_dry_run_starts_its_reader_before_the_slow_imports():
    code = """
import sys
from everstep.trainer.cli import main
slow = {"torch", "numpy", "grpc", "everstep.elastic.config.cluster"}
main.start_early = lambda: sys.exit(print(slow & sys.modules.keys()))
main.main()
"""
    command = sys.executable, "-c", code, "megatron", "--dry-run", "gpt.py"
    assert subprocess.check_output(command) == b"set()\n"
