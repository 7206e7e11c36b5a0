"""The store's side of `--join`, with which a supervisor's processes find their job.

The job file may change under a running job, as a ConfigMap does. The store therefore has the file
that the job started with, for the processes that start later. A job whose processes were all ended
leaves its keys behind. The next process deletes them if the job has saved or was interrupted, or if
it brings a new file, and the job then resumes from its checkpoints.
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
from everstep.elastic.protocol.keys import (
    applied_file_key,
    decode,
    file_key,
    launcher_key,
    resumed_key,
    stop_key,
)
from everstep.elastic.protocol.messages import Stop
from everstep.elastic.store.port import AlreadyExists, Guard, GuardFailed, LeaseLost, Store

LOOK_SECONDS, LOCK_SECONDS = 1.0, 30.0


async def started_file(store: Store, job: str, mine: bytes, notify: Notify) -> bytes | None:
    """Return the file that the job started with, or None if it starts or resumes now.

    `mine` is the file that this process was given.
    """
    if await _has_other_file(store, job, mine):
        await _free_if_unused(store, job, mine)
    if await _may_resume(store, job):
        notify(f"Job {job} has ended early. It resumes once its old processes have left.")
    # The lock is checked second, because its holder deletes the job's outcome among the first keys.
    while await _may_resume(store, job) or await store.get(launcher_key(job)):
        if not await _free_if_unused(store, job, mine):
            await asyncio.sleep(LOOK_SECONDS)
    return await store.get(file_key(job))


async def until_resumed(store: Store, job: str) -> None:
    """Wait until another process resumes the job after it has ended."""
    found = await store.get_prefix(resumed_key(job))
    async for change in store.watch(resumed_key(job), after=found.revision):
        if change.value is not None:
            return


async def _may_resume(store: Store, job: str) -> bool:
    key = stop_key(job)
    stop = decode(job, key, value) if (value := await store.get(key)) else None
    is_unfinished = isinstance(stop, Stop) and stop.outcome in ("saved", "interrupted")
    return is_unfinished and not await is_stopped_by_user(store, job)


async def _has_other_file(store: Store, job: str, mine: bytes) -> bool:
    """Return whether the job has not ended, and runs with another file than `mine`."""
    theirs = await store.get(applied_file_key(job)) or await store.get(file_key(job))
    return theirs not in (None, mine) and await store.get(stop_key(job)) is None


async def _free_if_unused(store: Store, job: str, mine: bytes) -> bool:
    """Delete an outdated job's keys. Return False if any process still holds the job."""
    with suppress(NoJob, AlreadyExists, GuardFailed, LeaseLost):
        stored, _ = await read_job(store, job)
        if stored.is_held:
            return False
        lease, lock = await store.lease(LOCK_SECONDS), launcher_key(job)
        try:
            guard = Guard(lock, await store.create(lock, b"a resuming process", lease))
            # Another process may have done this meanwhile.
            if await _may_resume(store, job) or await _has_other_file(store, job, mine):
                await empty_job(store, job, guard)
                await store.put(resumed_key(job), uuid4().hex.encode(), guard=guard)
        finally:
            await lease.revoke()
        return True
    return False
