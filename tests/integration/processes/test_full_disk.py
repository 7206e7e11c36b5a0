"""A leader whose files cannot be written leads on, and says so; the files get all once they can."""

from __future__ import annotations

import asyncio
import errno
import io
import json
import threading
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

from everstep.elastic.controller.base.events import Finish
from everstep.elastic.launch.notices import NoticeSender, pass_notices
from everstep.elastic.leader import background_writes
from everstep.elastic.protocol.journal.notices import FilesWaitNotice
from everstep.elastic.protocol.journal.recovery import RunningEntry
from everstep.elastic.protocol.keys import encode, key_of
from everstep.elastic.protocol.messages import AgentRecord, StopRequested
from everstep.elastic.protocol.topology import Member
from everstep.elastic.run_files.lines import open_file
from everstep.elastic.store.memory import MemoryStore
from everstep.health.events import DeviceId
from tests.integration.processes.standby import TIMEOUT_SECONDS, Standby, journal


class Disk:
    """Refuses to open files while it is `full`, and takes no time or, without `answers`, all."""

    def __init__(self) -> None:
        self.full = False
        self.answers = threading.Event()
        self.answers.set()

    def open(self, path: Path) -> io.RawIOBase:
        self.answers.wait()
        if self.full:
            raise OSError(errno.ENOSPC, "No space left on device")
        return open_file(path)


def lead(run_dir: Path, disk: Disk, play: Callable[[Standby, Any], Awaitable[None]]) -> Finish:
    """Let a candidate lead while `play` acts; it is given the candidate, and a way to be a node."""

    async def main() -> Finish:
        store = MemoryStore()
        standby = Standby(store, run_dir, open_file=disk.open)
        leading = asyncio.create_task(standby.candidate.run())
        await asyncio.wait_for(standby.leads.wait(), TIMEOUT_SECONDS)

        async def join(node: int) -> None:
            record = AgentRecord(node, 1, (), (Member(DeviceId(node, 0), 1),), f"node{node}:7")
            await store.put(key_of("job", record), encode(record))

        await play(standby, join)
        standby.candidate.stop(StopRequested("enough"))
        return await asyncio.wait_for(leading, TIMEOUT_SECONDS)

    return asyncio.run(main())


@pytest.fixture(autouse=True)
def no_pause(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(background_writes, "WRITE_WAIT_SECONDS", 0.0)
    monkeypatch.setattr(background_writes, "RETRY_SECONDS", 0.0)


def test_a_write_that_never_returns_holds_nothing_up(tmp_path: Path) -> None:
    disk = Disk()

    async def play(standby: Standby, join: Callable[[int], Awaitable[None]]) -> None:
        await join(7)
        await standby.until("workers_ready")
        disk.answers.clear()
        for node in (8, 9):
            await join(node)
            await standby.until("workers_ready")
        disk.answers.set()

    assert lead(tmp_path, disk, play) == Finish("interrupted", "enough")
    ready = [entry["node"] for entry in journal(tmp_path) if entry["event"] == "workers_ready"]
    assert ready == [7, 8, 9]


def test_what_waited_is_written_when_there_is_room_and_the_journal_says_so(tmp_path: Path) -> None:
    disk = Disk()
    disk.full = True

    async def play(standby: Standby, join: Callable[[int], Awaitable[None]]) -> None:
        await standby.until("files_wait")
        await join(7)
        await standby.until("workers_ready")
        assert not (tmp_path / "journal.jsonl").exists()
        disk.full = False
        await standby.until("files_written_late")

    assert lead(tmp_path, disk, play) == Finish("interrupted", "enough")
    events = [entry["event"] for entry in journal(tmp_path)]
    assert events == ["workers_ready", "files_written_late", "finish"]
    assert json.loads((tmp_path / "summary.json").read_text())["outcome"] == "interrupted"


def test_a_run_whose_files_cannot_be_written_in_the_end_has_failed(tmp_path: Path) -> None:
    disk = Disk()

    async def play(standby: Standby, join: Callable[[int], Awaitable[None]]) -> None:
        disk.full = True

    ended = lead(tmp_path, disk, play)
    assert ended.outcome == "failed"
    assert ended.reason.startswith(f"interrupted: enough; but the files in {tmp_path} could not")
    assert "No space left on device" in ended.reason


def test_files_that_hang_in_the_end_do_not_keep_the_process(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(background_writes, "END_SECONDS", 0.0)
    disk = Disk()

    async def play(standby: Standby, join: Callable[[int], Awaitable[None]]) -> None:
        disk.answers.clear()

    ended = lead(tmp_path, disk, play)
    disk.answers.set()
    assert ended.outcome == "failed" and "could not be written" in ended.reason


def test_the_launcher_hears_of_it_through_the_store() -> None:
    notice = FilesWaitNotice(at=1.0, lines=3, problem="full")

    async def main() -> object:
        store, heard = MemoryStore(), asyncio.Queue[object]()
        passing = asyncio.create_task(pass_notices(store, "job", heard.put_nowait))
        sender = NoticeSender(store, "job")
        # The watch begins before any task that follows.
        sender.listen(RunningEntry(generation=1))
        sender.listen(notice)
        try:
            return await asyncio.wait_for(heard.get(), TIMEOUT_SECONDS)
        finally:
            passing.cancel()

    assert asyncio.run(main()) == notice
