"""The store's side of `--join`, with which a supervisor's processes find their job.

The job file may change under a running job, as a ConfigMap does. The store therefore has the file
that the job started with, for the processes that start later. A job that saved because all its
processes were ended leaves its keys behind, and the next process deletes them to resume it.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from uuid import uuid4

from everstep.elastic.launch.stored_job import (
    NoJob,
    Notify,
    empty_job,
    is_stopped_by_user,
    read_job,
)
from everstep.elastic.protocol.keys import decode, file_key, key_of, launcher_key, resumed_key
from everstep.elastic.protocol.messages import Stop
from everstep.elastic.store.port import AlreadyExists, Guard, GuardFailed, LeaseLost, Store

LOOK_SECONDS, LOCK_SECONDS = 1.0, 30.0


async def started_file(store: Store, job: str, notify: Notify) -> bytes | None:
    """Return the file that the job started with, or None if it starts or resumes now."""
    if await _has_saved(store, job):
        notify(f"Job {job} has saved and ended. It resumes once its old processes have left.")
    # The lock is checked second, because its holder deletes the job's outcome among the first keys.
    while await _has_saved(store, job) or await store.get(launcher_key(job)):
        with suppress(NoJob, AlreadyExists, GuardFailed, LeaseLost):
            stored, _ = await read_job(store, job)
            if not stored.is_held:
                await _free(store, job)
                continue
        await asyncio.sleep(LOOK_SECONDS)
    return await store.get(file_key(job))


async def until_resumed(store: Store, job: str) -> None:
    """Wait until another process resumes the job after it has saved and ended."""
    found = await store.get_prefix(resumed_key(job))
    async for change in store.watch(resumed_key(job), after=found.revision):
        if change.value is not None:
            return


async def _has_saved(store: Store, job: str) -> bool:
    key = key_of(job, Stop("", ""))
    stop = decode(job, key, value) if (value := await store.get(key)) else None
    has_saved = isinstance(stop, Stop) and stop.outcome == "saved"
    return has_saved and not await is_stopped_by_user(store, job)


async def _free(store: Store, job: str) -> None:
    lease, lock = await store.lease(LOCK_SECONDS), launcher_key(job)
    try:
        guard = Guard(lock, await store.create(lock, b"a resuming process", lease))
        if await _has_saved(store, job):
            await empty_job(store, job, guard)
            await store.put(resumed_key(job), uuid4().hex.encode(), guard=guard)
    finally:
        await lease.revoke()
