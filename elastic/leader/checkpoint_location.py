"""What a leader does where the checkpoints are: find them, and remove those that need not stay.

The location may be slow, hang or fail, and the leader never waits for it: `LocationKeeper` works
beside the event loop, says what it found as events, and tries again what failed.
"""

from __future__ import annotations

import asyncio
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
from everstep.elastic.checkpoint.manifest import CheckpointId
from everstep.elastic.checkpoint.owner import check_sole
from everstep.elastic.controller.events import (
    CheckpointsFound,
    CleanCheckpoints,
    Event,
    LocationFailed,
)
from everstep.elastic.run_files.threads import Threads

T = TypeVar("T")

RETRY_SECONDS = 5.0
"""Time between two attempts to do what the location refused."""
SLOW_SECONDS = 10.0
"""How long the location may take to answer before that counts as failing."""
END_SECONDS = 10.0
"""How long the location may take to remove the rest when the job is over."""


class FolderLocation:
    """The location with that path or URL. A call that hangs ends with the process.

    It may raise any exception, or hang.
    """

    def __init__(self, location: str) -> None:
        self._location = location

    async def read(self) -> CheckpointsFound:
        """Which checkpoints there are."""
        return await _in_thread(self._read)

    def _read(self) -> CheckpointsFound:
        # Folders first: a checkpoint that is completed meanwhile counts as such.
        names = folders(self._location)
        manifests = [each.manifest for each in list_checkpoints(self._location)]
        complete = {each.id: each.size for each in manifests}
        other = frozenset(names).difference(complete)
        damages = {each: damage_to_manifest(join(self._location, each.folder)) for each in other}
        damaged = {each: damage for each, damage in damages.items() if damage is not None}
        samples = {each.id: each.position for each in manifests if each.position is not None}
        return CheckpointsFound(complete, other, damaged, samples)

    async def remove(self, checkpoint: CheckpointId) -> None:
        """Remove a folder, whatever is in it."""
        await _in_thread(lambda: check_sole(self._location))
        await _in_thread(lambda: remove(self._location, checkpoint))


class LocationKeeper:
    """Keeps one location for a term. `deliver` takes events for the controller."""

    def __init__(self, location: FolderLocation, deliver: Callable[[Event], None]) -> None:
        self._location = location
        self._deliver = deliver
        self._order: CleanCheckpoints | None = None
        self._ordered, self._done = asyncio.Event(), asyncio.Event()
        self._done.set()
        self._is_failing = False

    def clean(self, order: CleanCheckpoints) -> None:
        """Remove what this order names, and what is left of those before, as soon as the location
        allows it."""
        if self._order is not None and not self._done.is_set():
            order = replace(order, surplus=order.surplus | self._order.surplus)
        self._order = order
        self._done.clear()
        self._ordered.set()

    async def run(self) -> None:
        """Find the checkpoints, and then clean as ordered, until cancelled."""
        self._deliver(await self._until_done(self._location.read))
        while True:
            await self._ordered.wait()
            self._ordered.clear()
            await self._until_done(self._clean)
            if not self._ordered.is_set():
                self._done.set()

    async def finish(self) -> None:
        """Wait until all is removed that was ordered, but not for long."""
        waiting = asyncio.ensure_future(self._done.wait())
        await asyncio.wait([waiting], timeout=END_SECONDS)
        waiting.cancel()

    async def _clean(self) -> None:
        order, failure = self._order, None
        assert order is not None
        found = await self._location.read()
        left = {each for each in found.other if each.precedes(order.before)}
        if found.complete.keys() - order.kept - order.surplus:
            # Who completed it was lost before the controller heard of it.
            self._deliver(found)
        for each in sorted(left | (order.surplus & found.complete.keys())):
            try:
                await self._location.remove(each)
            except Exception as error:
                failure = error
        if failure is not None:
            raise failure

    async def _until_done(self, work: Callable[[], Coroutine[None, None, T]]) -> T:
        """Try until it is done; a row of failures is reported once."""
        while True:
            attempt = asyncio.ensure_future(work())
            try:
                await asyncio.wait([attempt], timeout=SLOW_SECONDS)
                if not attempt.done():
                    self._report(f"it does not answer for {SLOW_SECONDS:g} s")
                result = await attempt
            except Exception as error:
                # Any of fsspec's adapters may raise what it likes, and no job ends for it.
                self._report(str(error) or type(error).__name__)
                await asyncio.sleep(RETRY_SECONDS)
            else:
                self._is_failing = False
                return result
            finally:
                attempt.cancel()

    def _report(self, problem: str) -> None:
        if not self._is_failing:
            self._is_failing = True
            self._deliver(LocationFailed(problem))


async def _in_thread(call: Callable[[], T]) -> T:
    return await asyncio.get_running_loop().run_in_executor(Threads(), call)
