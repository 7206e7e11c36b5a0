"""The simulated checkpoint location: directories of shards, and a leader's operations on them.

A shard holds the values of one worker after a step, as its writer copied them. A fault of the
location makes writes fail or slow, and keeps a leader from listing and removing checkpoints.
"""

from __future__ import annotations

import asyncio
import errno
import os
from collections.abc import Callable
from dataclasses import dataclass, field
from enum import StrEnum
from random import Random

from clock import Clock
from pieces import Values

from everstep.elastic.checkpoint.manifest import CheckpointId
from everstep.elastic.controller.events import CheckpointsFound
from everstep.ntp.layout.groups import Coordinate


class LocationTrouble(StrEnum):
    """What is wrong with the location."""

    FULL = "full"
    SLOW = "slow"
    HANGS = "out of reach"


@dataclass(frozen=True, slots=True)
class Shard:
    """The values of a worker after `step`, as the plan of `generation` laid them out."""

    step: int
    generation: int
    values: Values


@dataclass(slots=True)
class Folder:
    """What is in the folder of a checkpoint: the `shards` that are whole, and the places whose
    shards the `manifest` names. `is_damaged`: some bits changed since."""

    shards: dict[Coordinate, Shard] = field(default_factory=dict)
    manifest: frozenset[Coordinate] | None = None
    is_damaged: bool = False
    next_sample: int | None = None

    def values(self, stage: int) -> Values:
        """What the shards have of a stage."""
        return {
            piece: value
            for place in self.manifest or ()
            if place.stage == stage
            for piece, value in self.shards[place].values.items()
        }


class SimLocation:
    """One location, for all hosts. `has_failed`: it did at some time."""

    def __init__(self, clock: Clock) -> None:
        self.folders: dict[CheckpointId, Folder] = {}
        self.trouble: LocationTrouble | None = None
        self.has_failed = False
        self.clock = clock
        # Of its own, so that a run is the same with and without checkpoints up to their effects.
        self.rng = Random(f"{clock.seed} checkpoints")
        self._until = 0.0

    def delay(self) -> float:
        """How long a small file or a list takes."""
        return 0.01 + (3.0 if self.trouble is LocationTrouble.SLOW else 0.2) * self.rng.random()

    def write_seconds(self) -> float:
        """How long a shard takes: now and then longer than a step."""
        slow = 8.0 if self.trouble is LocationTrouble.SLOW else 1.0
        return slow * (0.05 + 2.0 * self.rng.random() ** 3)

    def problem(self, checkpoint: CheckpointId) -> str | None:
        """Why a worker cannot read a checkpoint now; None: it can."""
        folder = self.folders.get(checkpoint)
        if self.trouble is LocationTrouble.HANGS:
            return "the location gave nothing"
        if folder is None or folder.manifest is None:
            return "it is missing"
        return "a region has another checksum" if folder.is_damaged else None

    def complete(self) -> list[CheckpointId]:
        """The checkpoints with a manifest."""
        return [each for each, folder in self.folders.items() if folder.manifest is not None]

    def fail(self, trouble: LocationTrouble, seconds: float) -> None:
        """Something is wrong from now on, for so long."""
        self.trouble, self.has_failed = trouble, True
        self._until = max(self._until, self.clock.now + seconds)
        self.clock.log("the location of checkpoints is %s for %.1f s", trouble, seconds)
        self.clock.after(seconds, self._recover)

    def _recover(self) -> None:
        if self.clock.now >= self._until:
            self.trouble = None
            self.clock.log("the location of checkpoints works again")


class SimKeeper:
    """The location as a leader reaches it, in place of `FolderLocation`.

    `removes` is called with each folder before it is gone.
    """

    def __init__(self, location: SimLocation, removes: Callable[[CheckpointId], None]) -> None:
        self._location = location
        self._removes = removes

    async def read(self) -> CheckpointsFound:
        await self._answer()
        complete = self._location.complete()
        other = frozenset(self._location.folders).difference(complete)
        samples = {each: self._location.folders[each].next_sample for each in complete}
        known = {each: sample for each, sample in samples.items() if sample is not None}
        return CheckpointsFound(dict.fromkeys(complete, 100), other, next_samples=known)

    async def remove(self, checkpoint: CheckpointId) -> None:
        await self._answer()
        location = self._location
        location.clock.log("%s is removed", checkpoint.folder)
        self._removes(checkpoint)
        location.folders.pop(checkpoint, None)

    async def _answer(self) -> None:
        """Take as long as the location does. Raises OSError where it refuses."""
        location = self._location
        await asyncio.sleep(location.delay())
        while location.trouble is LocationTrouble.HANGS:
            await asyncio.sleep(0.5)
        if location.trouble is LocationTrouble.FULL and location.rng.random() < 0.5:
            raise OSError(errno.EIO, os.strerror(errno.EIO))
