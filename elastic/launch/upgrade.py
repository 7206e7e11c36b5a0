"""Rolling upgrades, during which one job has processes of different everstep versions.

Versions with the same `PROTOCOL` work together. A process with a newer protocol waits while any
process with an older protocol is in the job. As the older processes leave, the job continues on
fewer nodes, and saves a checkpoint before it loses the last nodes that it needs. One of the newer
processes then empties the store, and all of them resume from that checkpoint.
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
    """Wait until the job uses this process's protocol, or has ended for good.

    Raises OtherJob if the job uses a newer protocol.
    """
    said = ""
    while (theirs := await _protocol(store, job)) != PROTOCOL:
        versions = f"Job {job} runs with protocol {theirs}, but this everstep uses {PROTOCOL}."
        if theirs > PROTOCOL:
            raise OtherJob(
                f"{versions} Upgrade everstep here, or end the job with `everstep stop --save`."
            )
        with suppress(NoJob, AlreadyExists, GuardFailed, LeaseLost):
            stored, _ = await read_job(store, job)
            if stored.stop is not None and stored.stop.outcome != "saved":
                return
            if not stored.is_held:
                await _take_over(store, job, theirs, lease_seconds)
                continue
            if said != (said := str(stored)):
                notify(
                    f"{versions} Waiting for the older processes to leave ({said}). Upgrade "
                    "agents before controllers."
                )
        await asyncio.sleep(LOOK_SECONDS)


async def _protocol(store: Store, job: str) -> int:
    while (noted := await store.get(protocol_key(job))) is None:
        # Jobs of protocol 1 did not record their protocol.
        is_new = await store.get(settings_key(job)) is None
        with suppress(AlreadyExists):
            await store.create(protocol_key(job), b"%d" % (PROTOCOL if is_new else 1))
    return int(noted)


async def _take_over(store: Store, job: str, theirs: int, lease_seconds: float) -> None:
    lease = await store.lease(lease_seconds)
    lock = launcher_key(job)
    try:
        guard = Guard(lock, await store.create(lock, b"an upgrade", lease))
        if await _protocol(store, job) == theirs:
            await empty_job(store, job, guard, protocol_key(job))
            await store.put(protocol_key(job), b"%d" % PROTOCOL, guard=guard)
    finally:
        await lease.revoke()
