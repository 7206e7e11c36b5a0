"""The leader's work at the checkpoint location: listing checkpoints and removing surplus ones.

The location may be slow, hang or fail, so the leader never waits for it. `LocationKeeper` works in
the background, reports its findings as events, and retries failed operations.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Coroutine
from dataclasses import replace
from typing import TypeVar

from everstep.elastic.checkpoint.folder import (
    damage_to_manifest,
    folders,
    join,
    list_checkpoints,
    remove,
)
from everstep.elastic.checkpoint.last_load import newest_non_persistent, read_last_load
from everstep.elastic.checkpoint.manifest import CheckpointId
from everstep.elastic.checkpoint.megatron_tracker import (
    complete_iterations,
    iterations,
    tracked_iteration,
)
from everstep.elastic.checkpoint.owner import check_sole
from everstep.elastic.controller.events import (
    CheckpointsFound,
    CleanCheckpoints,
    Event,
    LocationFailed,
    SnapshotsFound,
)
from everstep.elastic.linux.threads import in_thread
from everstep.elastic.protocol.journal.journaled import Journaled
from everstep.elastic.run_files.rollbacks import finish_rollbacks
from everstep.elastic.snapshots.files import shards_on_disk

T = TypeVar("T")

RETRY_SECONDS = 5.0
"""The time between two attempts of a failed operation on the checkpoint location."""
SLOW_SECONDS = 10.0
"""The time after which a checkpoint location that does not answer counts as failing."""
END_SECONDS = 10.0
"""The time allowed for the remaining work on checkpoints when the job has ended."""

_log = logging.getLogger(__name__)


class FolderLocation:
    """A checkpoint location, given as a path or URL.

    Its methods may raise any exception or hang. A call that hangs ends with the process.
    """

    def __init__(self, location: str) -> None:
        self._location = location

    async def read(self) -> CheckpointsFound:
        """List the checkpoints."""
        return await in_thread(self._read)

    def _read(self) -> CheckpointsFound:
        # Directories are listed first, so that a checkpoint finalized meanwhile counts as complete.
        names = folders(self._location)
        manifests = [saved.manifest for saved in list_checkpoints(self._location)]
        complete = {manifest.id: manifest.size for manifest in manifests}
        other = frozenset(names).difference(complete)
        damages = {save: damage_to_manifest(join(self._location, save.folder)) for save in other}
        damaged = {save: damage for save, damage in damages.items() if damage is not None}
        samples = {m.id: m.position for m in manifests if m.position is not None}
        return CheckpointsFound(complete, other, damaged, samples)

    async def remove(self, checkpoint: CheckpointId) -> None:
        """Remove a checkpoint's directory with all its contents."""
        await in_thread(lambda: check_sole(self._location))
        await in_thread(lambda: remove(self._location, checkpoint))


class SaveLocation:
    """Megatron's --save directory. Its checkpoints are the user's, so they are never removed."""

    def __init__(self, save: str) -> None:
        self._save = save

    async def read(self) -> SnapshotsFound:
        """List the snapshots and checkpoints. This may raise any exception or hang."""
        return await in_thread(self._read)

    async def finish(self, journaled: Journaled) -> None:
        """Carry out a rollback after which the job has ended without training again."""
        try:
            work = in_thread(lambda: finish_rollbacks(self._save, journaled))
            await asyncio.wait_for(work, END_SECONDS)
        except OSError as error:
            _log.warning(
                "The last rollback may be unfinished in %s (%r). Before you resume under torchrun, "
                "repeat it with `everstep rollback`.",
                self._save,
                error,
            )

    def _read(self) -> SnapshotsFound:
        # Megatron writes its tracker last, so a later directory may still lack some files.
        tracked = tracked_iteration(self._save) or 0
        complete = {*complete_iterations(self._save), *{tracked} & {*iterations(self._save)}}
        steps = sorted(iteration - 1 for iteration in complete if 0 < iteration <= tracked)
        load = read_last_load(self._save)
        if load and (newest := newest_non_persistent(self._save, load.non_persistent)) > tracked:
            steps.append(newest - 1)
        return SnapshotsFound(shards_on_disk(self._save), tuple(steps))


class SnapshotFinder:
    """The leader's background listing of the snapshots in --save, whenever `wanted` is set."""

    def __init__(self, location: SaveLocation, deliver: Callable[[Event], None]) -> None:
        self.wanted = asyncio.Event()
        self._location = location
        self._deliver = deliver

    async def run(self) -> None:
        """Answer each request, until canceled."""
        while await self.wanted.wait():
            self.wanted.clear()
            found = await _until_done(self._location.read, self._deliver)
            if not self.wanted.is_set():
                self._deliver(found)


class LocationKeeper:
    """The leader's background listing and cleanup of one checkpoint location.

    `deliver` passes events to the controller.
    """

    def __init__(self, location: FolderLocation, deliver: Callable[[Event], None]) -> None:
        self._location = location
        self._deliver = deliver
        self._order: CleanCheckpoints | None = None
        self._ordered = asyncio.Event()
        self._done = asyncio.Event()
        self._done.set()

    def clean(self, order: CleanCheckpoints) -> None:
        """Schedule the deletion of old checkpoints, in addition to any deletions still pending."""
        if self._order is not None and not self._done.is_set():
            order = replace(order, surplus=order.surplus | self._order.surplus)
        self._order = order
        self._done.clear()
        self._ordered.set()

    async def run(self) -> None:
        """List the checkpoints, and then remove those that `clean` schedules, until canceled."""
        self._deliver(await _until_done(self._location.read, self._deliver))
        while True:
            await self._ordered.wait()
            self._ordered.clear()
            await _until_done(self._clean, self._deliver)
            if not self._ordered.is_set():
                self._done.set()

    async def finish(self) -> None:
        """Wait for all scheduled checkpoint removals, for at most `END_SECONDS`."""
        waiting = asyncio.ensure_future(self._done.wait())
        await asyncio.wait([waiting], timeout=END_SECONDS)
        waiting.cancel()

    async def _clean(self) -> None:
        order = self._order
        failure = None
        assert order is not None
        found = await self._location.read()
        unfinished = found.other.difference(found.damaged)
        left = {checkpoint for checkpoint in unfinished if checkpoint.precedes(order.before)}
        if found.complete.keys() - order.kept - order.surplus:
            # The worker that finalized a checkpoint was lost before the controller heard of it.
            self._deliver(found)
        for checkpoint in sorted(left | (order.surplus & found.complete.keys())):
            try:
                await self._location.remove(checkpoint)
            except Exception as error:
                failure = error
        if failure is not None:
            raise failure


async def _until_done(
    work: Callable[[], Coroutine[None, None, T]], deliver: Callable[[Event], None]
) -> T:
    """Retry `work` until it succeeds, and report its first failure."""
    has_failed = False

    def report(problem: str) -> None:
        nonlocal has_failed
        if not has_failed:
            has_failed = True
            deliver(LocationFailed(problem))

    while True:
        attempt = asyncio.ensure_future(work())
        try:
            await asyncio.wait([attempt], timeout=SLOW_SECONDS)
            if not attempt.done():
                report(f"the location has not answered for {SLOW_SECONDS:g} s")
            return await attempt
        except Exception as error:
            # An fsspec backend may raise any exception, which must not end the job.
            report(str(error) or type(error).__name__)
            await asyncio.sleep(RETRY_SECONDS)
        finally:
            attempt.cancel()
