"""The way of faults into a job that runs: from its directory to its store, and from there."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

from everstep.elastic.faults.injection import injected, take
from everstep.elastic.faults.schema import Fault
from everstep.elastic.launch.run_spec import RunSpec
from everstep.elastic.protocol.keys import decode, encode, job_prefix, key_of
from everstep.elastic.protocol.messages import NewFault
from everstep.elastic.run_files.threads import Threads
from everstep.elastic.store.port import Store

LOOK_SECONDS = 0.5


@asynccontextmanager
async def relayed(run: RunSpec, store: Store, leads: Callable[[], bool]) -> AsyncIterator[None]:
    """Within the block, write the faults that wait to the store while this process `leads`."""

    async def relay() -> None:
        loop = asyncio.get_running_loop()
        while True:
            await asyncio.sleep(LOOK_SECONDS)
            if leads():
                for order in await loop.run_in_executor(Threads(), lambda: [*take(run.run_dir)]):
                    await store.put(key_of(run.job, order), encode(order))

    relaying = asyncio.create_task(relay())
    try:
        yield
    finally:
        relaying.cancel()


async def pass_injected(store: Store, job: str, add: Callable[[Fault], None]) -> None:
    """Pass on the faults that are injected from now on, until cancelled."""
    async for change in store.watch(f"{job_prefix(job)}commands/inject/"):
        order = decode(job, change.key, change.value) if change.value else None
        if isinstance(order, NewFault) and (fault := injected(order)) is not None:
            add(fault)
