"""A process that dies of a full /dev/shm is reported with that cause."""

import asyncio
import os
import signal
from types import SimpleNamespace

import pytest

from everstep.elastic.agent.spawn import Spawner
from everstep.elastic.linux.shared_memory import why_bus_error
from everstep.trainer.model.in_subprocess import Inconclusive
from tests.measuring import in_a_new_process

FULL = "/dev/shm (67 MB) is full"


@pytest.fixture
def space(monkeypatch):
    space = SimpleNamespace(f_blocks=16384, f_bavail=0, f_frsize=4096)
    monkeypatch.setattr(os, "statvfs", lambda _: space)
    return space


def test_only_a_bus_error_beside_a_full_folder_is_explained(space):
    assert FULL in why_bus_error(-signal.SIGBUS) and not why_bus_error(-signal.SIGSEGV)
    space.f_bavail = 8000
    assert not why_bus_error(-signal.SIGBUS)
    # A tmpfs without a limit reports no blocks.
    space.f_blocks = space.f_bavail = 0
    assert not why_bus_error(-signal.SIGBUS)


def test_the_read_of_a_script_names_it(space):
    dying = "sh", "-c", "ulimit -c 0; kill -BUS $$"
    with pytest.raises(Inconclusive) as failure:
        in_a_new_process("os:getcwd", b"", "reading train.py", *dying)
    assert FULL in str(failure.value)


def test_the_loss_of_a_fork_server_names_it(space, tmp_path, monkeypatch):
    (tmp_path / "dying.py").write_text("import signal\nsignal.raise_signal(signal.SIGBUS)")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.chdir(tmp_path)

    async def first_event():
        events = asyncio.Queue()
        async with Spawner(("dying",), tmp_path / "log") as spawner:
            spawner.add_listener(events.put_nowait)
            return await events.get()

    assert FULL in asyncio.run(first_event()).how
