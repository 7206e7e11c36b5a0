"""Agents and controllers as the first process of a container, whose kernel is the real one."""

from __future__ import annotations

import os
import platform
import re
import select
import socket
import struct
import subprocess
import sys
from pathlib import Path

import pytest
from builders import DEMO

from everstep.elastic.linux.system_calls import pidfd_open

CONTAINER = ("unshare", "--pid", "--fork", "--kill-child", "--mount-proc")
FIRST = """
import os, socket, sys
ends, command = sys.argv[1], sys.argv[2:]
if os.fork() == 0:
    if os.fork() == 0:
        orphan = socket.socket(socket.AF_UNIX)
        orphan.connect(ends)
        orphan.recv(1)
    os._exit(0)
os.wait()
os.execv(command[0], command)
"""
"""Leaves an orphan to the command that it becomes; the orphan ends with its connection."""
TIMEOUT_SECONDS = 60.0
TERMINATED = 128 + 15


@pytest.fixture
def container() -> tuple[str, ...]:
    """The command that starts the first process of a container."""
    found = re.match(r"(\d+)\.(\d+)", platform.release())
    if found is None or tuple(map(int, found.groups())) < (6, 9):
        pytest.skip("Linux tells from 6.9 on when a process was reaped")
    tried = subprocess.run([*CONTAINER, "true"], capture_output=True, text=True, check=False)
    if tried.returncode != 0:
        pytest.skip(f"no process namespace can be made here: {tried.stderr.strip()}")
    return CONTAINER


@pytest.mark.parametrize("command", [("agent", "--node", "0"), ("controller", "--name", "one")])
def test_the_first_process_reaps_orphans_and_ends_by_sigterm_while_it_waits_for_its_store(
    container: tuple[str, ...], command: tuple[str, ...], tmp_path: Path
) -> None:
    name, *options = command
    everstep = [sys.executable, "-m", "everstep", name, str(DEMO), *options]
    everstep += ["--run-dir", str(tmp_path / "run")]
    script = tmp_path / "train.py"
    script.touch()
    # A script that is only restarted needs no GPU.
    everstep += ["--set", f"script.path={script}", "--set", "megatron.why_not.hooks=it is empty"]
    with socket.socket() as store, socket.socket(socket.AF_UNIX) as listener:
        # A bound socket that does not listen refuses every connection.
        store.bind(("127.0.0.1", 0))
        endpoint = f"127.0.0.1:{store.getsockname()[1]}"
        everstep += ["--set", "store.kind=etcd", "--set", f"store.endpoints=[{endpoint}]"]
        listener.bind(str(tmp_path / "ends"))
        listener.listen()
        listener.settimeout(TIMEOUT_SECONDS)
        first = subprocess.Popen(
            [*container, sys.executable, "-c", FIRST, str(tmp_path / "ends"), *everstep]
        )
        try:
            with listener.accept()[0] as connection:
                orphan = pidfd_open(_peer(connection))
            reaped = select.poll()
            reaped.register(orphan, 0)
            assert reaped.poll(1000 * TIMEOUT_SECONDS) == [(orphan, select.POLLHUP)], (
                "the orphan stays as a zombie"
            )
            os.close(orphan)
            subprocess.run(["pkill", "-TERM", "--parent", str(first.pid)], check=True)
            assert first.wait(TIMEOUT_SECONDS) == TERMINATED
        finally:
            first.kill()
            first.wait()


def _peer(connection: socket.socket) -> int:
    """The process at the other end of a connection, by its id here."""
    credentials = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12)
    return int(struct.unpack("3i", credentials)[0])
