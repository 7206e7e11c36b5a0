"""`python -m tests.emulator`, as somebody would type it."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from everstep.trainer.emulator import build
from everstep.trainer.emulator.build import CannotEmulate
from tests.emulator import ROOT

EMULATOR = (sys.executable, "-m", "tests.emulator")


def emulate(*arguments):
    return subprocess.run([*EMULATOR, *arguments], cwd=ROOT, capture_output=True, text=True)


@pytest.mark.chaos
def test_collectives_under_plain_torchrun_give_what_gloo_gives():
    torchrun = (sys.executable, "-m", "torch.distributed.run", "--standalone")
    script = Path(__file__).with_name("collectives_beside_gloo.py")
    ended = emulate("--gpus", "3", "--", *torchrun, "--nproc-per-node=3", script)
    assert ended.returncode == 0, ended.stderr
    assert ended.stdout.count("has the results of gloo") == 3


def test_a_report_fails_a_command_that_succeeded():
    program = "import torch; [torch.ones(1, device=each) for each in range(2)]"
    ended = emulate("--gpus", "2", "--", sys.executable, "-c", program)
    assert ended.returncode == 3
    assert "CONTEXT: this process also uses GPU 1" in ended.stderr


@pytest.mark.chaos
@pytest.mark.parametrize(
    ("arguments", "code", "message"),
    [
        (["--gpus", "1", "--", "sh", "-c", "echo no >&2; exit 7"], 7, "no"),
        (["--gpus", "1", "--", "no-such-program"], 127, "Cannot run no-such-program"),
        (["--gpus", "17", "--", "true"], 2, "between 1 and 16"),
    ],
)
def test_the_exit_code_says_what_went_wrong(arguments, code, message):
    ended = emulate(*arguments)
    assert ended.returncode == code and message in ended.stderr


@pytest.mark.chaos
def test_sigterm_reaches_the_command():
    command = [*EMULATOR, "--gpus", "1", "--", "sh", "-c", "echo $$; exec cat"]
    with subprocess.Popen(command, cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as ours:
        theirs = int(ours.stdout.readline())
        ours.terminate()
        assert ours.wait() == 128 + signal.SIGTERM
    with pytest.raises(ProcessLookupError):
        os.kill(theirs, 0)


def test_a_missing_compiler_is_named_with_its_package(tmp_path, monkeypatch):
    monkeypatch.setenv(build.CACHE, str(tmp_path))
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.delenv("CXX", raising=False)
    with pytest.raises(CannotEmulate, match=r"Install the package g\+\+"):
        build.built_library()
