"""No process that a self-test or benchmark has started outlives it."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path

from everstep.trainer.tools.selftest.offspring import no_offspring

DETACHES = """
import os, signal, sys
if os.fork() == 0:
    os.setsid()
    if os.fork() == 0:
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        os.write(int(sys.argv[1]), b"%d" % os.getpid())
        signal.pause()
    os._exit(0)
os.wait()
"""
"""Leaves a process behind that is nobody's child, in a session of its own."""


def test_a_detached_process_does_not_outlive_the_block() -> None:
    read, write = os.pipe()
    with no_offspring():
        subprocess.run([sys.executable, "-c", DETACHES, str(write)], pass_fds=[write], check=True)
        pid = int(os.read(read, 100))
        os.kill(pid, 0)
    os.close(write)
    # Nobody holds the line open any more.
    assert os.read(read, 1) == b""
    os.close(read)
    assert not Path(f"/proc/{pid}").exists()


def test_a_stopped_process_does_not_outlive_the_block() -> None:
    with no_offspring():
        child = subprocess.Popen([sys.executable, "-c", "import signal; signal.pause()"])
        child.send_signal(signal.SIGSTOP)
    assert not Path(f"/proc/{child.pid}").exists()
