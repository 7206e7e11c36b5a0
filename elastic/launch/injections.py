"""The relay of injected faults and user requests from a run's directory to the job's store."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path

from everstep.elastic.faults.injection import FOLDER, injected, take
from everstep.elastic.faults.schema import Fault
from everstep.elastic.faults.storage import StorageFaults
from everstep.elastic.launch import requests
from everstep.elastic.launch.run_spec import RunSpec
from everstep.elastic.linux.threads import in_thread
from everstep.elastic.protocol.keys import encode, job_prefix, key_of, leader_key
from everstep.elastic.protocol.messages import HandedIn, HealRequested, NewFault
from everstep.elastic.run_files.own_errors import keep_running
from everstep.elastic.run_files.polling import Changes
from everstep.elastic.store.job_clock import join_clock
from everstep.elastic.store.messages import has_plan, watch_messages
from everstep.elastic.store.port import Store

LOOK_SECONDS = 0.5
REQUEST_SECONDS = 5.0
"""The longest time for which the cache of an NFS client may hide a request."""
FAULT_SECONDS = 15.0
"""The same for an injected fault."""


@asynccontextmanager
async def relayed(run: RunSpec, store: Store, leads: Callable[[], bool]) -> AsyncIterator[None]:
    """Forward injected faults and user requests from the run directory to the store.

    Forwarding runs during the `with` block, but only while this process is the job's leader, which
    the function `leads` reports. Injected storage faults apply to this process in either case.
    """
    new_requests = Changes([run.run_dir / requests.FOLDER], REQUEST_SECONDS)
    new_faults = Changes([run.run_dir / FOLDER], FAULT_SECONDS)

    def look() -> tuple[list[NewFault], list[tuple[Path, HandedIn]]]:
        faults = [*take(run.run_dir)] if new_faults.are_likely() else []
        if not new_requests.are_likely():
            return faults, []
        # The job might be unable to delete requests from a folder that a colleague has made.
        with suppress(OSError):
            requests.make_folder(run.run_dir)
        waiting = requests.waiting(run.run_dir)
        return faults, [(path, requests.for_store(it, run.run_dir)) for path, it in waiting]

    async def relay() -> None:
        while True:
            await asyncio.sleep(LOOK_SECONDS)
            if not leads():
                continue
            faults, asked = await in_thread(look)
            for order in faults:
                await store.put(key_of(run.job, order), encode(order))
            for path, request in asked:
                await store.put(key_of(run.job, request), encode(request))
                await in_thread(requests.remove, path)

    async def follow_storage_faults() -> None:
        clock = await join_clock(store, run.job)
        storage = StorageFaults(run.run_dir, run.checkpoint.location, clock.now)
        await in_thread(storage.start, run.faults)
        await pass_injected(store, run.job, partial(in_thread, storage.expect))

    tasks = (
        asyncio.create_task(keep_running("Passing on requests", relay, run.logs)),
        asyncio.create_task(follow_storage_faults()),
    )
    try:
        yield
    finally:
        for task in tasks:
            task.cancel()


async def discard_stale_stops(run: RunSpec, store: Store) -> None:
    """Delete the stop requests to an earlier launch, before this one has its first leader."""
    has_met_again = run.restart is not None and run.restart.entry.reason
    if run.is_launched or has_met_again or await store.get(leader_key(run.job)) is not None:
        return
    if not await has_plan(store, run.job):
        await in_thread(requests.discard_stops, run.run_dir)


async def pass_injected(store: Store, job: str, add: Callable[[Fault], object]) -> None:
    """Call `add` with each fault that is injected from now on, until canceled."""
    async for order in watch_messages(store, job, f"{job_prefix(job)}commands/inject/", NewFault):
        if (fault := injected(order)) is not None:
            add(fault)


async def pass_healed(store: Store, job: str, heal: Callable[[int], None]) -> None:
    """Call `heal` with the ID of each fault that is healed from now on, until canceled."""
    async for it in watch_messages(store, job, f"{job_prefix(job)}commands/heal/", HealRequested):
        heal(it.fault)
