"""Processes outlive their fork server, and none outlives its agent, not even one that is stopped.

The agent is played by a process of its own, which says who its processes are.
"""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from multiprocessing.connection import Connection
from pathlib import Path

import pytest

from everstep.elastic.agent.events import ForkServerEnded, Notice
from everstep.elastic.agent.spawn import Child, ForkServer, ServerEvent, Spawner
from tests.support.launcher import wait_until_gone

AGENT = "import sys; from tests.e2e.fork_server.test_spawn import serve; serve(*sys.argv[1:])"
TIMEOUT_SECONDS = 20.0


def serve(preload: str, directory: str) -> None:
    """Be an agent with a fork server and, once that has done its imports, with one process."""
    server = ForkServer((preload,), Path(directory, "server.log"))
    print(server.pid, flush=True)
    print(server.start(wait, Path(directory, "log")).pid, flush=True)
    signal.pause()


def wait(connection: Connection) -> None:
    """Be a process that does what it is told: to exit with a code, or to raise."""
    match connection.recv():
        case int(code):
            sys.exit(code)
        case words:
            raise ValueError(words)


@contextmanager
def agent(directory: Path, preload: str = "json") -> Iterator[subprocess.Popen[str]]:
    command = [sys.executable, "-c", AGENT, preload, str(directory)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as started:
        try:
            yield started
        finally:
            started.kill()


def says(started: subprocess.Popen[str]) -> int:
    assert started.stdout is not None
    return int(started.stdout.readline())


def ends(*processes: int) -> bool:
    """Whether these end by themselves; kills what is left."""
    left = wait_until_gone(processes, TIMEOUT_SECONDS)
    for pid in left:
        os.kill(pid, signal.SIGKILL)
    return left == []


@pytest.mark.parametrize("stopped", [False, True])
def test_all_processes_die_with_their_agent(tmp_path: Path, *, stopped: bool) -> None:
    with agent(tmp_path) as started:
        server, child = says(started), says(started)
        if stopped:
            os.kill(child, signal.SIGSTOP)
            os.kill(server, signal.SIGSTOP)
        started.kill()
        assert ends(child, server)


def test_a_fork_server_that_imports_dies_with_its_agent(tmp_path: Path) -> None:
    reached = tmp_path / "reached"
    os.mkfifo(reached)
    os.environ["EVERSTEP_TEST_REACHED"] = str(reached)
    with agent(tmp_path, "tests.e2e.fork_server.never_imported") as started:
        server = says(started)
        # Opening it waits for the import, which then waits for ever.
        reached.read_bytes()
        started.kill()
        assert ends(server)


@pytest.fixture(params=[(), ("tests.e2e.fork_server.lacking_calls",)], ids=["", "conda-forge"])
def server(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[ForkServer]:
    started = ForkServer(request.param, tmp_path / "server.log")
    yield started
    started.close()


@pytest.mark.parametrize(("told", "status"), [(0, 0), (7, 7), ("no", 1), (None, -9)])
def test_a_process_outlives_its_fork_server_and_its_end_is_known(
    server: ForkServer, tmp_path: Path, told: int | str | None, status: int
) -> None:
    child = server.start(wait, tmp_path / "log")
    assert server.close() == -signal.SIGKILL
    if told is None:
        child.kill()
    else:
        child.connection.send(told)
    assert child.join() == status
    if told == "no":
        assert (tmp_path / "log").read_text().endswith("ValueError: no\n")


def test_a_process_that_a_dead_server_was_asked_for_is_known_not_to_exist(
    server: ForkServer, tmp_path: Path
) -> None:
    os.kill(server.pid, signal.SIGSTOP)
    asked = server.fork()
    server.close()
    with pytest.raises(EOFError):
        Child(asked, wait, tmp_path / "log")
    with pytest.raises(EOFError):
        Child(server.fork(), wait, tmp_path / "log")


def test_a_server_that_cannot_fork_says_why(tmp_path: Path) -> None:
    async def main() -> str:
        events: asyncio.Queue[ServerEvent] = asyncio.Queue()
        async with Spawner(
            ("tests.e2e.fork_server.refused_calls",), tmp_path / "server.log"
        ) as spawner:
            spawner.add_listener(events.put_nowait)
            assert await events.get() is Notice.FORK_SERVER_READY
            with spawner.fork():
                ended = await events.get()
        assert isinstance(ended, ForkServerEnded)
        return ended.how

    why = "process exited with code 1: LookupError: this system has no such call"
    assert asyncio.run(main()) == why
