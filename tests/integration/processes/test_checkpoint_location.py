"""A leader's background work on the checkpoint location, which may fail or hang."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from everstep.elastic.checkpoint.folder import join, new_file
from everstep.elastic.checkpoint.manifest import MANIFEST, CheckpointId, Manifest, encode
from everstep.elastic.controller.events import (
    CheckpointsFound,
    CleanCheckpoints,
    Event,
    LocationFailed,
)
from everstep.elastic.leader import checkpoint_location
from everstep.elastic.leader.checkpoint_location import FolderLocation, LocationKeeper
from everstep.ntp.layout.atoms import AtomCounts
from everstep.ntp.layout.geometry import full_layout

TIMEOUT_SECONDS = 10.0
"""Spent only by a test that fails."""
OLD, NEW, LEFT, YOUNG = (CheckpointId(*each) for each in ((3, 1), (7, 1), (5, 1), (9, 1)))


def write(location: Path, checkpoint: CheckpointId, *, complete: bool) -> None:
    """A folder with a share, and with a manifest if it is to be a checkpoint."""
    folder = join(str(location), checkpoint.folder)
    with new_file(f"{folder}/share.distcp") as file:
        file.write(b"numbers")
    if not complete:
        return
    manifest = Manifest(
        job="job",
        step=checkpoint.step,
        generation=checkpoint.generation,
        settings={},
        settings_digest="",
        layout=full_layout(AtomCounts(4, 6, 5), 2, 1),
        stages=1,
        chunks=1,
        tensors=(),
    )
    with new_file(f"{folder}/{MANIFEST}") as file:
        file.write(encode(manifest))


class Beside:
    """A keeper that runs, and the events that it delivers."""

    def __init__(self, location: Any) -> None:
        self.events: asyncio.Queue[Event] = asyncio.Queue()
        self.keeper = LocationKeeper(location, self.events.put_nowait)

    async def next(self) -> Event:
        return await asyncio.wait_for(self.events.get(), TIMEOUT_SECONDS)


def run(location: Any, story: Any) -> None:
    """Play the coroutine function `story` with a keeper of `location`."""

    async def main() -> None:
        beside = Beside(location)
        running = asyncio.create_task(beside.keeper.run())
        await story(beside)
        assert not running.done()
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)

    asyncio.run(main())


def test_what_is_there_is_found_and_what_is_ordered_goes(tmp_path: Path) -> None:
    for checkpoint in (OLD, NEW):
        write(tmp_path, checkpoint, complete=True)
    for checkpoint in (LEFT, YOUNG):
        write(tmp_path, checkpoint, complete=False)

    async def story(beside: Beside) -> None:
        found = await beside.next()
        assert isinstance(found, CheckpointsFound)
        assert found.complete.keys() == {OLD, NEW} and found.other == {LEFT, YOUNG}
        beside.keeper.clean(CleanCheckpoints(frozenset({NEW}), frozenset({OLD}), NEW))
        await beside.keeper.finish()
        # The save of step 9 may be under way.
        assert {path.name for path in tmp_path.iterdir()} == {NEW.folder, YOUNG.folder}
        assert beside.events.empty()

    run(FolderLocation(str(tmp_path)), story)


def test_an_order_does_not_make_the_one_before_void(tmp_path: Path) -> None:
    for checkpoint in (OLD, YOUNG, NEW):
        write(tmp_path, checkpoint, complete=True)

    async def story(beside: Beside) -> None:
        await beside.next()
        kept = frozenset({NEW})
        beside.keeper.clean(CleanCheckpoints(kept | {YOUNG}, frozenset({OLD}), NEW))
        beside.keeper.clean(CleanCheckpoints(kept, frozenset({YOUNG}), NEW))
        await beside.keeper.finish()
        assert {path.name for path in tmp_path.iterdir()} == {NEW.folder}

    run(FolderLocation(str(tmp_path)), story)


def test_a_damaged_manifest_is_found_and_named(tmp_path: Path) -> None:
    for checkpoint in (OLD, NEW):
        write(tmp_path, checkpoint, complete=True)
    manifest = tmp_path / NEW.folder / MANIFEST
    manifest.write_bytes(manifest.read_bytes()[:50])

    async def story(beside: Beside) -> None:
        found = await beside.next()
        assert isinstance(found, CheckpointsFound)
        assert found.complete.keys() == {OLD} and found.other == found.damaged.keys() == {NEW}
        assert str(manifest) in found.damaged[NEW]

    run(FolderLocation(str(tmp_path)), story)


def test_a_checkpoint_that_the_controller_does_not_know_stays_and_is_reported(
    tmp_path: Path,
) -> None:
    for checkpoint in (OLD, NEW):
        write(tmp_path, checkpoint, complete=True)

    async def story(beside: Beside) -> None:
        await beside.next()
        beside.keeper.clean(CleanCheckpoints(frozenset({NEW}), frozenset(), NEW))
        found = await beside.next()
        assert isinstance(found, CheckpointsFound) and OLD in found.complete

    run(FolderLocation(str(tmp_path)), story)


def test_a_location_that_does_not_exist_yet_is_empty(tmp_path: Path) -> None:
    async def story(beside: Beside) -> None:
        assert await beside.next() == CheckpointsFound({}, frozenset())

    run(FolderLocation(str(tmp_path / "checkpoints")), story)


class Failing:
    """A location that fails some times in a row, twice, and hangs at the end."""

    def __init__(self) -> None:
        self._answers = [OSError("away"), ValueError("odd"), None, OSError("away again"), None]

    async def read(self) -> CheckpointsFound:
        if not self._answers:
            await asyncio.Event().wait()
        if (error := self._answers.pop(0)) is not None:
            raise error
        return CheckpointsFound({}, frozenset())

    async def remove(self, checkpoint: CheckpointId) -> None:
        raise AssertionError("there is nothing")


def test_a_row_of_failures_is_reported_once_and_a_location_that_hangs_too(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(checkpoint_location, "RETRY_SECONDS", 0.0)
    monkeypatch.setattr(checkpoint_location, "SLOW_SECONDS", 0.01)
    monkeypatch.setattr(checkpoint_location, "END_SECONDS", 0.01)
    order = CleanCheckpoints(frozenset(), frozenset(), NEW)

    async def story(beside: Beside) -> None:
        assert await beside.next() == LocationFailed("away")
        assert isinstance(await beside.next(), CheckpointsFound)
        beside.keeper.clean(order)
        assert await beside.next() == LocationFailed("away again")
        await beside.keeper._done.wait()
        beside.keeper.clean(order)
        assert await beside.next() == LocationFailed("the location has not answered for 0.01 s")
        await beside.keeper.finish()

    run(Failing(), story)
