"""The --save directory of a job, on storage that may be slow or fail."""

from __future__ import annotations

import asyncio
import errno
import math
import os
from collections.abc import Generator
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any, NamedTuple

from clock import Clock
from sim_process import Process, Wait

from everstep.elastic.controller.base.events import SnapshotsFound
from everstep.elastic.protocol.messages import StepDone
from everstep.elastic.protocol.snapshots import HeldSnapshot, SnapshotId


@dataclass(frozen=True, slots=True)
class Shard:
    """A rank's state after `step`. It has been wrong since the step `corrupt_since`, if any."""

    step: int
    corrupt_since: int | None = None
    unreported: tuple[StepDone, ...] = ()
    trained: tuple[tuple[int, int], ...] = field(default=(), compare=False)
    """The generation and number of each step so far, in the jobs of `spike_world`."""


class Files(NamedTuple):
    """Names the files of a snapshot. Those from different starts of the job never combine."""

    start: int
    snapshot: SnapshotId
    world_size: int


class Outage(StrEnum):
    """What is wrong with the storage."""

    FULL = "is full"
    UNREADABLE = "fails reads"
    BROKEN = "fails reads and writes"
    STALLS = "stalls"


class SaveDirectory:
    """The complete `checkpoints` by step, and the shards of the written `snapshots` by rank.

    The checkpoints of the `damaged` steps look complete until somebody loads them.
    """

    def __init__(self, clock: Clock) -> None:
        self.clock = clock
        self.start = 0
        self.checkpoints: dict[int, Shard] = {}
        self.damaged: set[int] = set()
        self.snapshots: dict[Files, dict[int, Shard]] = {}
        self.outages: list[tuple[Outage, float, float]] = []

    def fail(self, outage: Outage, seconds: float) -> None:
        self.clock.log("--save %s for %.1f s", outage, seconds)
        self.outages.append((outage, self.clock.now, self.clock.now + seconds))

    def seconds_left(self, *kinds: Outage) -> float:
        """For how much longer these outages last. It is negative once they are over."""
        ends = (until for kind, _, until in self.outages if kind in kinds)
        return max(ends, default=-math.inf) - self.clock.now

    def access(self, process: Process, *, writes: bool) -> Generator[Wait, Any, str]:
        """Wait until the storage answers, and return its error if there is one."""
        while (seconds := self.seconds_left(Outage.STALLS)) > 0.0:
            yield process.sleep(seconds + 0.01)
        fails = self.seconds_left(Outage.BROKEN, Outage.FULL if writes else Outage.UNREADABLE) > 0.0
        return os.strerror(errno.EIO) if fails else ""

    def begin_checkpoint(self, step: int) -> None:
        """Megatron writes into the folder of the iteration, whatever is there."""
        self.checkpoints.pop(step, None)
        self.damaged.discard(step)

    def add_checkpoint(self, state: Shard) -> None:
        self.clock.log("the checkpoint of step %d is complete", state.step)
        self.checkpoints[state.step] = state

    def add_shard(self, files: Files, rank: int, shard: Shard) -> None:
        shards = self.snapshots.setdefault(files, {})
        is_new, shards[rank] = rank not in shards, shard
        if is_new and len(shards) == files.world_size:
            self.clock.log("%s is complete on disk", files.snapshot)

    def complete(self) -> dict[Files, list[Shard]]:
        """The snapshots that have a file for every rank."""
        found = self.snapshots.items()
        return {files: [*some.values()] for files, some in found if len(some) == files.world_size}

    def newest_step(self) -> int:
        """The last step that can be loaded from here; -1: none."""
        written = (files.snapshot.step for files in self.complete())
        return max((*self.checkpoints.keys() - self.damaged, *written), default=-1)

    async def finish(self, _journaled: object) -> None:
        """Leave an unfinished rollback to the next start, as a leader that is killed does."""

    async def read(self) -> SnapshotsFound:
        """In place of the leader's `SaveLocation`."""
        await asyncio.sleep(max(self.seconds_left(Outage.STALLS), 0.0) + self.clock.delay())
        if self.seconds_left(Outage.BROKEN, Outage.UNREADABLE) > 0.0:
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return await self._list()

    async def _list(self) -> SnapshotsFound:
        found = self.snapshots.items()
        return SnapshotsFound(tuple(HeldSnapshot(*f[1:], tuple(sorted(r))) for f, r in found))
