"""The store's side of `--join`, with which a supervisor's processes find their job.

The job file may change under a running job, as a ConfigMap does. The store therefore has the file
that the job started with, for the processes that start later. A job whose processes were all ended
leaves its keys behind. The next process deletes them if the job has saved or was interrupted, or if
it brings a new file, and the job then resumes from its checkpoints.

The processes of a job that asks to be launched again delete its keys in the same way, with or
without `--join`, but keep the request for those that start later.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from uuid import uuid4

import msgspec

from everstep.elastic.launch.stored_job import (
    NoJob,
    Notify,
    empty_job,
    is_stopped_by_user,
    read_settled_job,
)
from everstep.elastic.protocol.keys import (
    applied_file_key,
    file_key,
    launcher_key,
    relaunch_key,
    resumed_key,
    stop_key,
)
from everstep.elastic.protocol.messages import Relaunch, Stop
from everstep.elastic.store.messages import read_message
from everstep.elastic.store.port import AlreadyExists, Guard, GuardFailed, LeaseLost, Store

LOOK_SECONDS = 1.0
LOCK_SECONDS = 30.0


async def started_file(store: Store, job: str, mine: bytes, notify: Notify) -> bytes | None:
    """Return the file that the job started with, or None if it starts or resumes now.

    `mine` is the file that this process was given.
    """
    if await _has_other_file(store, job, mine):
        await _free_if_unused(store, job, mine)
    if await _may_resume(store, job):
        notify(f"Job {job} has ended early. It resumes once its old processes have left.")
    await _until_freed(store, job, mine)
    return await store.get(file_key(job))


async def stored_relaunch(store: Store, job: str) -> Relaunch | None:
    """Return the request that the job's present launch follows, if any."""
    value = await store.get(relaunch_key(job))
    return msgspec.json.decode(value, type=Relaunch) if value else None


async def next_launch(store: Store, job: str, mine: bytes) -> Relaunch | None:
    """Wait until all processes have left a job that asks for a new launch, and return its request.

    Returns None if a user has stopped the job, or has changed its file from `mine`.
    """
    await _until_freed(store, job, mine)
    return None if await is_stopped_by_user(store, job) else await stored_relaunch(store, job)


async def _until_freed(store: Store, job: str, mine: bytes) -> None:
    # The lock is checked second, because its holder deletes the job's outcome among the first keys.
    while await _may_resume(store, job) or await store.get(launcher_key(job)):
        if not await _free_if_unused(store, job, mine):
            await asyncio.sleep(LOOK_SECONDS)


async def until_resumed(store: Store, job: str) -> None:
    """Wait until another process resumes the job after it has ended."""
    found = await store.get_prefix(resumed_key(job))
    async for change in store.watch(resumed_key(job), after=found.revision):
        if change.value is not None:
            return


async def _may_resume(store: Store, job: str) -> bool:
    stop = await read_message(store, job, stop_key(job), Stop)
    is_unfinished = stop is not None and stop.outcome in ("saved", "interrupted")
    return is_unfinished and not await is_stopped_by_user(store, job)


async def _has_other_file(store: Store, job: str, mine: bytes) -> bool:
    """Return whether the job has not ended, and runs with another file than `mine`."""
    theirs = await store.get(applied_file_key(job)) or await store.get(file_key(job))
    return theirs not in (None, mine) and await store.get(stop_key(job)) is None


async def _free_if_unused(store: Store, job: str, mine: bytes) -> bool:
    """Delete an outdated job's keys. Return False if any process still holds the job."""
    with suppress(NoJob, AlreadyExists, GuardFailed, LeaseLost):
        if (await read_settled_job(store, job)).is_held:
            return False
        lease = await store.lease(LOCK_SECONDS)
        lock = launcher_key(job)
        try:
            guard = Guard(lock, await store.create(lock, b"a resuming process", lease))
            # Another process may have done this meanwhile.
            if await _may_resume(store, job) or await _has_other_file(store, job, mine):
                await empty_job(store, job, guard, *await _keep_relaunch(store, job, mine, guard))
                await store.put(resumed_key(job), uuid4().hex.encode(), guard=guard)
        finally:
            await lease.revoke()
        return True
    return False


async def _keep_relaunch(store: Store, job: str, mine: bytes, guard: Guard) -> list[str]:
    """Store an ended job's request if it is about the file `mine`, and return the keys to keep."""
    stop = await read_message(store, job, stop_key(job), Stop)
    if stop is None or stop.relaunch is None or await store.get(file_key(job)) not in (None, mine):
        return []
    await store.put(relaunch_key(job), msgspec.json.encode(stop.relaunch), guard=guard)
    return [relaunch_key(job), file_key(job)]
