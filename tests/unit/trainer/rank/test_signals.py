"""A rank's forks outlive a cluster manager's SIGTERM, but not that of the script."""

import subprocess
import sys

import pytest

SCRIPT = """
import multiprocessing, os, psutil, signal, subprocess, sys
from everstep.trainer.rank import signals

signals.outlive_managers_signals()
forks = multiprocessing.get_context("fork")
ours, theirs = forks.Pipe()

def serve(handler={handler}):
    if handler:
        signal.signal(signal.SIGTERM, handler)
    theirs.send("ready")
    while not theirs.poll(0.05):
        pass

child = forks.Process(target=serve, daemon=True)
child.start()
ours.recv()
{ending}
child.join(20)
print(child.exitcode)
"""


def exit_code_of_child(ending, handler=None):
    source = SCRIPT.format(ending=ending, handler=handler)
    return int(subprocess.check_output([sys.executable, "-c", source], timeout=60))


@pytest.mark.parametrize("ending", ["child.terminate()", "psutil.Process(child.pid).terminate()"])
def test_a_script_can_terminate_its_child_whose_handler_then_runs(ending):
    assert exit_code_of_child(ending) < 0
    assert exit_code_of_child(ending, "lambda *_: sys.exit(7)") == 7


def test_terminate_kills_a_child_whose_handler_leaves_the_exit_to_the_previous_one():
    handler = "lambda *args, previous=signal.getsignal(signal.SIGTERM): previous(*args)"
    assert exit_code_of_child("signals.GRACE_SECONDS = 0; child.terminate()", handler) < 0


def test_terminate_neither_awaits_nor_kills_a_slow_handler():
    ending = "signals.GRACE_SECONDS = 0; child.terminate(); child.join(0.5); ours.send(7)"
    assert exit_code_of_child(ending, "lambda *_: sys.exit(theirs.recv())") == 7


@pytest.mark.parametrize(
    "signaling",
    ["os.system(f'kill {child.pid} {os.getpid()}')", "os.kill(os.getpid(), signal.SIGTERM)"],
)
def test_a_rank_and_its_child_outlive_any_other_sigterm(signaling):
    assert exit_code_of_child(f"{signaling}; ours.send('end')") == 0
