"""A leader's background listing of --save, which may fail or hang."""

import asyncio

from everstep.elastic.controller.base.events import LocationFailed, SnapshotsFound
from everstep.elastic.leader import save_location
from everstep.elastic.leader.save_location import SaveLocation, SnapshotFinder

TIMEOUT_SECONDS = 10.0
"""Spent only by a test that fails."""


def events_of(location, *counts):
    """Ask for one listing for each count, and return that many of the events that follow."""

    async def main():
        events, found = asyncio.Queue(), []
        finder = SnapshotFinder(location, events.put_nowait)
        running = asyncio.create_task(finder.run())
        for count in counts:
            finder.wanted.set()
            found += [await asyncio.wait_for(events.get(), TIMEOUT_SECONDS) for _ in range(count)]
        assert not running.done()
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)
        return found

    return asyncio.run(main())


def test_a_location_that_does_not_exist_yet_is_empty(tmp_path):
    assert events_of(SaveLocation(str(tmp_path / "checkpoints")), 1) == [SnapshotsFound()]


class Failing:
    """A location that fails some times in a row, twice, and hangs at the end."""

    def __init__(self):
        self._answers = [OSError("away"), ValueError("odd"), None, OSError("away again"), None]

    async def read(self):
        if not self._answers:
            await asyncio.Event().wait()
        if (error := self._answers.pop(0)) is not None:
            raise error
        return SnapshotsFound()


def test_a_row_of_failures_is_reported_once_and_a_location_that_hangs_too(monkeypatch):
    monkeypatch.setattr(save_location, "RETRY_SECONDS", 0.0)
    monkeypatch.setattr(save_location, "SLOW_SECONDS", 0.01)
    assert events_of(Failing(), 2, 2, 1) == [
        LocationFailed("away"),
        SnapshotsFound(),
        LocationFailed("away again"),
        SnapshotsFound(),
        LocationFailed("the location has not answered for 0.01 s"),
    ]
