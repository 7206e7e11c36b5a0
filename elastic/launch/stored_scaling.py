"""Scaling requests from a client that can reach the job's store but not its files."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from everstep.elastic.controller.state.scaling import scale_entry
from everstep.elastic.launch.stored_job import NoJob, over_message, read_job
from everstep.elastic.linux.tasks import running
from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.journal.job import FinishEntry
from everstep.elastic.protocol.keys import decode, encode, key_of
from everstep.elastic.protocol.messages import ScaleRequested, ScaleState, Stop
from everstep.elastic.store.port import Store


@asynccontextmanager
async def scale_answers(
    store: Store, job: str, request: ScaleRequested
) -> AsyncIterator[asyncio.Queue[JournalEntry]]:
    """Send a scaling request, and yield a queue that receives the job's responses.

    The responses are journal entries about the progress of scaling or the end of the job. Raises
    NoJob if the job does not exist or is over.
    """
    stored, revision = await read_job(store, job)
    if stored.stop is not None:
        raise NoJob(over_message(job, stored.stop))
    await store.put(key_of(job, request), encode(request))
    entries: asyncio.Queue[JournalEntry] = asyncio.Queue()

    async def follow(kind: ScaleState | Stop) -> None:
        async for change in store.watch(key_of(job, kind), after=revision):
            match change.value and decode(job, change.key, change.value):
                case ScaleState() as state:
                    entries.put_nowait(scale_entry(state))
                case Stop(reason, outcome):
                    entries.put_nowait(FinishEntry(outcome=outcome, reason=reason))

    async with running(follow(ScaleState()), follow(Stop("", ""))):
        yield entries
