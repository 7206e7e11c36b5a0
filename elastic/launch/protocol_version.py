"""Keeps processes whose everstep versions cannot work together out of one job."""

from __future__ import annotations

from contextlib import suppress

from everstep.elastic.launch.stored_job import OtherJob
from everstep.elastic.protocol.keys import protocol_key
from everstep.elastic.protocol.messages import PROTOCOL
from everstep.elastic.store.port import AlreadyExists, Store


async def join_protocol(store: Store, job: str) -> None:
    """Record this process's protocol if it is the job's first. Raises as `check_protocol` does."""
    with suppress(AlreadyExists):
        await store.create(protocol_key(job), b"%d" % PROTOCOL)
    await check_protocol(store, job)


async def check_protocol(store: Store, job: str) -> None:
    """Raise OtherJob if the job's processes use another protocol than this one."""
    theirs = int(await store.get(protocol_key(job)) or PROTOCOL)
    if theirs != PROTOCOL:
        raise OtherJob(
            f"Job {job} runs with protocol {theirs}, but this everstep uses {PROTOCOL}. Use the "
            "job's version of everstep. To change the version, end the job with that version's "
            "`everstep stop --save`, and start it again."
        )
