"""Versions of everstep in one job.

Versions with the same `PROTOCOL` work together. A process with a higher one waits while any with a
lower one takes part. As these leave, the job goes on with fewer nodes, and is saved before the last
that it needs are gone. One of the newer processes then empties the store, and all go on from that
checkpoint.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress

from everstep.elastic.launch.stored_job import NoJob, Notify, OtherJob, empty_job, read_job
from everstep.elastic.protocol.keys import launcher_key, protocol_key, settings_key
from everstep.elastic.protocol.messages import PROTOCOL
from everstep.elastic.store.port import AlreadyExists, Guard, GuardFailed, LeaseLost, Store

LOOK_SECONDS = 3.0


async def await_own_protocol(store: Store, job: str, lease_seconds: float, notify: Notify) -> None:
    """Return once the job speaks as this process does, or is over for good.

    Raises OtherJob if it is newer.
    """
    said = ""
    while (theirs := await _protocol(store, job)) != PROTOCOL:
        versions = f"job {job} runs with protocol {theirs}, and this everstep has {PROTOCOL}"
        if theirs > PROTOCOL:
            raise OtherJob(f"{versions}; upgrade it, or end the job with everstep stop --save")
        with suppress(NoJob, AlreadyExists, GuardFailed, LeaseLost):
            stored, _ = await read_job(store, job)
            if stored.stop is not None and stored.stop.outcome != "saved":
                return
            if not stored.is_held:
                await _take_over(store, job, theirs, lease_seconds)
                continue
            if said != (said := str(stored)):
                notify(f"{versions}: waiting while it is {said}. Upgrade agents before controllers")
        await asyncio.sleep(LOOK_SECONDS)


async def _protocol(store: Store, job: str) -> int:
    while (noted := await store.get(protocol_key(job))) is None:
        # The first protocol did not name itself.
        is_new = await store.get(settings_key(job)) is None
        with suppress(AlreadyExists):
            await store.create(protocol_key(job), b"%d" % (PROTOCOL if is_new else 1))
    return int(noted)


async def _take_over(store: Store, job: str, theirs: int, lease_seconds: float) -> None:
    lease, lock = await store.lease(lease_seconds), launcher_key(job)
    try:
        guard = Guard(lock, await store.create(lock, b"an upgrade", lease))
        if await _protocol(store, job) == theirs:
            await empty_job(store, job, guard, protocol_key(job))
            await store.put(protocol_key(job), b"%d" % PROTOCOL, guard=guard)
    finally:
        await lease.revoke()
