"""A real candidate for the lead of a job."""

from __future__ import annotations

import asyncio
import json
import sys
from pathlib import Path
from typing import Any

from builders import LIMITS, devices_of, job_clock, job_shape
from journals import event_of
from megatron_stage import MegatronStage

from everstep.elastic.controller.controller import Controller
from everstep.elastic.controller.takeover import JobSnapshot
from everstep.elastic.leader.agent_connections import AwaitRefusal, until_connection_refused
from everstep.elastic.leader.candidate import Candidate
from everstep.elastic.leader.notifier import Notifier, NotifySpec
from everstep.elastic.protocol.keys import encode, key_of
from everstep.elastic.run_files.journal import Recorder
from everstep.elastic.run_files.lines import OpenFile, open_file
from everstep.elastic.store.memory import MemoryStore

SHAPE = job_shape()
TIMEOUT_SECONDS = 5.0
"""Spent only by a test that fails."""


class Standby:
    """A candidate, and waits for its lead and for events of its journal."""

    def __init__(
        self,
        store: MemoryStore,
        run_dir: Path,
        lease_seconds: float = 2.0,
        agent_refuses: AwaitRefusal = until_connection_refused,
        open_file: OpenFile = open_file,
        notify: NotifySpec | None = None,
    ) -> None:
        loop = asyncio.get_running_loop()
        self.leads = asyncio.Event()
        self._seen: asyncio.Queue[str] = asyncio.Queue()

        notifier = Notifier(notify, store, "job", loop.time)

        def listen(entry: Any) -> None:
            notifier.listen(entry)
            self._seen.put_nowait(event_of(entry))

        def make(recorded: JobSnapshot, now: float) -> Controller:
            return Controller(SHAPE, devices_of(SHAPE), LIMITS, now, recorded)

        def opened(controller: Controller) -> Recorder:
            loop.call_soon_threadsafe(self.leads.set)
            return Recorder(run_dir, "job", controller.plans, listen, open_file=open_file)

        self.candidate = Candidate(
            store,
            "job",
            "candidate",
            lease_seconds,
            make,
            opened,
            job_clock(loop.time) if notify else job_clock(),
            agent_refuses=agent_refuses,
            faults=(1, 2, 3),
            logs=run_dir / "logs",
            open_journal=lambda: Recorder(run_dir, "job", {}, listen, open_file=open_file),
            notifier=notifier,
        )

    async def until(self, event: str) -> None:
        async def seen() -> None:
            while await self._seen.get() != event:
                pass

        await asyncio.wait_for(seen(), TIMEOUT_SECONDS)


def journal(run_dir: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in (run_dir / "journal.jsonl").open()]


def running() -> MegatronStage:
    return MegatronStage(SHAPE)


async def store_of_running_job() -> MemoryStore:
    store = MemoryStore()
    for message in running()._stored.values():
        await store.put(key_of("job", message), encode(message))
    return store


def plant_bug(monkeypatch, owner, name, times=sys.maxsize):
    sound, left = getattr(owner, name), iter(range(times))

    def buggy(*args, **kwargs):
        if next(left, None) is not None:
            raise RuntimeError("a bug")
        return sound(*args, **kwargs)

    monkeypatch.setattr(owner, name, buggy)
