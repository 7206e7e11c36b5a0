"""The leader's work in Megatron's --save: listing snapshots, and finishing a rollback.

The storage may be slow, hang or fail, so the leader never waits for it. `SnapshotFinder` works in
the background, reports its findings as events, and retries failed listings.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable

from everstep.elastic.checkpoint.last_load import newest_non_persistent, read_last_load
from everstep.elastic.checkpoint.megatron_tracker import (
    complete_iterations,
    iterations,
    tracked_iteration,
)
from everstep.elastic.controller.base.events import (
    Event,
    LocationFailed,
    SnapshotsFound,
)
from everstep.elastic.linux.threads import in_thread
from everstep.elastic.protocol.journal.journaled import Journaled
from everstep.elastic.run_files.rollbacks import finish_rollbacks
from everstep.elastic.snapshots.files import shards_on_disk

RETRY_SECONDS = 5.0
"""The time between two attempts of a failed operation on the checkpoint location."""
SLOW_SECONDS = 10.0
"""The time after which a checkpoint location that does not answer counts as failing."""
END_SECONDS = 10.0
"""The time allowed for the remaining work on checkpoints when the job has ended."""

_log = logging.getLogger(__name__)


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
        if load and tracked in load.foreign:
            steps = []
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
            found = await self._read()
            if not self.wanted.is_set():
                self._deliver(found)

    async def _read(self) -> SnapshotsFound:
        """Retry the listing until it succeeds, and report its first failure."""
        has_failed = False

        def report(problem: str) -> None:
            nonlocal has_failed
            if not has_failed:
                has_failed = True
                self._deliver(LocationFailed(problem))

        while True:
            attempt = asyncio.ensure_future(self._location.read())
            try:
                await asyncio.wait([attempt], timeout=SLOW_SECONDS)
                if not attempt.done():
                    report(f"the location has not answered for {SLOW_SECONDS:g} s")
                return await attempt
            except Exception as error:
                # Whatever is wrong with the files must not end the job.
                report(str(error) or type(error).__name__)
                await asyncio.sleep(RETRY_SECONDS)
            finally:
                attempt.cancel()
