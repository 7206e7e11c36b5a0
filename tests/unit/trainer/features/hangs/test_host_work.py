"""A thread that computes or waits for I/O is told from one that sleeps."""

import subprocess
import sys
from pathlib import Path

import pytest

from everstep.trainer.features.hangs.host_work import HostWork


@pytest.mark.parametrize(
    ("code", "state", "is_working"),
    [
        ("time.sleep(1e6)", "S", False),
        ("threading.Event().wait()", "S", False),
        ("os.write(1, bytes(2**24))", "S", True),
        ("while True: pass", "R", True),
    ],
)
def test_only_computing_and_io_are_work(code, state, is_working):
    line = [sys.executable, "-Sc", f"import os, threading, time; print(flush=True)\n{code}"]
    with subprocess.Popen(line, stdout=subprocess.PIPE) as child:
        try:
            child.stdout.readline()
            while Path(f"/proc/{child.pid}/stat").read_text().split()[2] != state:
                assert child.poll() is None
            assert HostWork(child.pid).is_under_way() is is_working
        finally:
            child.kill()
