"""A request for another size, from somebody who reaches the job's store but not its files."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from everstep.elastic.controller.scaling import scale_entry
from everstep.elastic.launch.stored_job import NoJob, read_job
from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.journal.job import FinishEntry
from everstep.elastic.protocol.keys import decode, encode, key_of
from everstep.elastic.protocol.messages import ScaleRequested, ScaleState, Stop
from everstep.elastic.store.port import Store


@asynccontextmanager
async def scale_answers(
    store: Store, job: str, request: ScaleRequested
) -> AsyncIterator[asyncio.Queue[JournalEntry]]:
    """Make the request. Within the block, the queue gets what the journal says of the job's size
    and of its end. Raises NoJob if there is no such job, or it is over."""
    stored, revision = await read_job(store, job)
    if stored.stop is not None:
        raise NoJob(f"job {job} is over; {stored.stop.outcome}: {stored.stop.reason}")
    await store.put(key_of(job, request), encode(request))
    entries: asyncio.Queue[JournalEntry] = asyncio.Queue()

    async def follow(kind: ScaleState | Stop) -> None:
        async for change in store.watch(key_of(job, kind), after=revision):
            match change.value and decode(job, change.key, change.value):
                case ScaleState() as state:
                    entries.put_nowait(scale_entry(state))
                case Stop(reason, outcome):
                    entries.put_nowait(FinishEntry(outcome=outcome, reason=reason))

    watches = [asyncio.create_task(follow(kind)) for kind in (ScaleState(), Stop("", ""))]
    try:
        yield entries
    finally:
        for watch in watches:
            watch.cancel()
        await asyncio.gather(*watches, return_exceptions=True)
