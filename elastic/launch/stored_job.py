"""A job as its keys in the store show it: who takes part, how a run gets its name, how it ends.

Each process that takes part in a job holds a key under a lease: the launcher, every controller, and
every agent. A job that nobody holds is over, however it ended. If its processes were killed, their
leases live on for some seconds, in which the job differs from one that lives only in that nobody
writes. So both `claimed` and `end_job` wait, and say for whom.
"""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress

from everstep.elastic.planning.explain import few
from everstep.elastic.protocol.keys import (
    controller_key,
    decode,
    encode,
    job_prefix,
    key_of,
    launcher_key,
    leader_key,
    node_of_agent,
    start_key,
    token_key,
)
from everstep.elastic.protocol.messages import DrainRequested, Stop, StopRequested
from everstep.elastic.store.port import (
    AlreadyExists,
    Change,
    Guard,
    GuardFailed,
    LeaseLost,
    Store,
    StoreForbidden,
)
from everstep.health.formatting import duration

ANSWER_SECONDS = 60.0
"""How long a job that is to end may take for each further sign that it does."""
PROGRESS_SECONDS = 5.0
"""How often a user who waits sees for whom."""
LATE_SECONDS = 5.0
"""How much later than promised a store may end a lease."""
ASKED = "everstep stop was called"

Notify = Callable[[str], None]
"""Shows the user a sentence about what happens."""


class OtherJob(ValueError):
    """The store holds something else under this job's name; the message says what to do."""


class NoJob(ValueError):
    """The store holds nothing under this job's name."""


class Unanswered(RuntimeError):
    """A job was asked to end and does not; the message says who still holds it."""


class StoredJob:
    """What the store says of a job: `holders` by their key, the `leader` among them, and `stop`,
    how the job ended. `update` follows the changes."""

    def __init__(self, job: str) -> None:
        self._job = job
        self.holders: dict[str, str] = {}
        self.leader: str | None = None
        self.stop: Stop | None = None

    def update(self, change: Change) -> bool:
        """Take note of a change; returns whether anything of this became different."""
        before = dict(self.holders), self.leader, self.stop
        job, key, value = self._job, change.key, change.value
        name = None if value is None else value.decode(errors="replace")
        if key == leader_key(job):
            self.leader = name
        elif key == key_of(job, Stop("", "")):
            message = None if value is None else decode(job, key, value)
            self.stop = message if isinstance(message, Stop) else None
        elif name is None:
            self.holders.pop(key, None)
        elif key == launcher_key(job):
            self.holders[key] = f"the launcher ({name})"
        elif key == controller_key(job, name):
            self.holders[key] = f"controller {name}"
        elif (node := node_of_agent(job, key)) is not None:
            self.holders[key] = f"the agent of node{node}"
        return before != (self.holders, self.leader, self.stop)

    @property
    def is_held(self) -> bool:
        """Whether anybody takes part, or did a moment ago."""
        return bool(self.holders) or self.leader is not None

    @property
    def may_be_led(self) -> bool:
        """Whether a controller leads, or may take the lead."""
        controllers = controller_key(self._job, "")
        return self.leader is not None or any(key.startswith(controllers) for key in self.holders)

    def __str__(self) -> str:
        held = ", ".join(few(self.holders.values())) or "nobody"
        return f"held by {held}; led by {self.leader or 'nobody'}"


async def read_job(store: Store, job: str) -> tuple[StoredJob, int]:
    """The job now, and the revision of that. Raises NoJob if there is none."""
    found = await store.get_prefix(job_prefix(job))
    if not found.values:
        raise NoJob(f"the store has no job {job}")
    stored = StoredJob(job)
    for key, value in found.values.items():
        stored.update(Change(key, value, found.revision))
    return stored, found.revision


@asynccontextmanager
async def claimed(
    store: Store, job: str, lease_seconds: float, notify: Notify
) -> AsyncIterator[None]:
    """Hold the name `job` for a new run until the end of the block.

    What an earlier run left is deleted, after its last lease has ended, which takes `lease_seconds`
    at most. Raises OtherJob if the earlier run lives.
    """
    await _until_free(store, job, lease_seconds, notify)
    lease = await store.lease(lease_seconds)
    try:
        own = launcher_key(job)
        name = f"process {os.getpid()} on {socket.gethostname()}"
        try:
            guard = Guard(own, await store.create(own, name.encode(), lease))
        except AlreadyExists:
            raise OtherJob(f"somebody else starts job {job} at this moment") from None
        await empty_job(store, job, guard)
        yield
    finally:
        await lease.revoke()


async def empty_job(store: Store, job: str, guard: Guard, *kept: str) -> None:
    """Delete the keys of a job, but for that of the guard and those that are `kept`."""
    # The token first: a user without the right to that deletes nothing.
    for key in (token_key(job), *(await store.get_prefix(job_prefix(job))).values):
        if key not in (guard.key, *kept):
            await store.delete(key, guard)


async def _until_free(store: Store, job: str, lease_seconds: float, notify: Notify) -> None:
    """Return once nobody holds the job. Raises OtherJob if somebody lives."""
    try:
        stored, revision = await read_job(store, job)
    except NoJob:
        return
    if stored.is_held:
        seconds = lease_seconds + LATE_SECONDS
        notify(
            f"job {job} is in the store already, {stored}; if it was killed, that ends within "
            f"{duration(seconds)}: waiting"
        )
        if not await _released(store, job, stored, revision, seconds):
            raise OtherJob(
                f"job {job} is running, {stored}; end it with everstep stop, or give this one "
                "another name (job: in the configuration)"
            )
    if stored.stop is None:
        notify(f"an earlier run of job {job} was killed; what it left in the store is deleted")


async def _released(
    store: Store, job: str, stored: StoredJob, revision: int, seconds: float
) -> bool:
    """Whether nobody holds the job within `seconds`, or before anybody writes for it."""
    requests = key_of(job, StopRequested(""))
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            async for change in store.watch(job_prefix(job), after=revision):
                stored.update(change)
                if not stored.is_held:
                    return True
                if change.value is not None and change.key != requests and stored.stop is None:
                    return False
    return False


async def tell_if_over(store: Store, job: str, notify: Notify) -> None:
    """Say how a job that is over already goes on; its processes end as soon as they begin."""
    if await store.get(key_of(job, Stop("", ""))) is not None:
        notify(f"job {job} is over already; everstep stop frees its name, so that it can go on")


async def request_stop(store: Store, job: str, request: StopRequested) -> None:
    """Request the leader of `job` to end it."""
    await store.put(key_of(job, request), encode(request))


async def request_drain(store: Store, job: str, node: int, reason: str) -> None:
    """Request the leader of `job` to hand over the work of `node`; without a `reason`, to use the
    node again. Raises NoJob if there is no such job, or it is over."""
    stored, _ = await read_job(store, job)
    if stored.stop is not None:
        raise NoJob(f"job {job} is over; {stored.stop.outcome}: {stored.stop.reason}")
    request = DrainRequested(node, reason)
    await store.put(key_of(job, request), encode(request))


async def end_job(
    store: Store,
    job: str,
    lease_seconds: float,
    notify: Notify,
    *,
    wait: bool = True,
    save_seconds: float | None = None,
) -> None:
    """End a job, and delete it from the store, so that it can be started again on any host.

    Its leader ends it; where no controller is left, this process does so in its place. Unless
    `wait`, this returns as soon as a job that is held was asked to end. `save_seconds`: it is to
    save a checkpoint first, and may take so long for that. A user who may request the end and
    nothing else ends it too, and leaves its keys.

    Raises NoJob if there is none, and Unanswered if its processes do not end.
    """
    stored, revision = await read_job(store, job)
    # Its store may end with it, and its next start frees the name.
    is_allocated = await store.get(start_key(job)) is not None
    if stored.is_held:
        if stored.stop is None:
            save = save_seconds is not None
            await request_stop(store, job, StopRequested(ASKED, save=save))
        notify(f"asked job {job} to end, {stored}")
        if not wait:
            return
        patience = ANSWER_SECONDS + (save_seconds or 0.0)
        await _until_ended(
            store, job, stored, revision, lease_seconds, patience, notify, is_allocated
        )
    if stored.stop is not None:
        notify(f"job {job} is over; {stored.stop.outcome}: {stored.stop.reason}")
        if save_seconds is not None and stored.stop.outcome not in {"saved", "completed"}:
            notify("it saved no checkpoint; started again, it goes on from the one before")
        if is_allocated and stored.is_held:
            return
    try:
        async with claimed(store, job, lease_seconds, notify):
            notify(f"the name {job} is free")
    except StoreForbidden as error:
        notify(f"the name {job} is still taken, as this user cannot free it: {error}")


async def _until_ended(
    store: Store,
    job: str,
    stored: StoredJob,
    revision: int,
    lease_seconds: float,
    patience: float,
    notify: Notify,
    is_allocated: bool,
) -> None:
    """Return once nobody holds the job; in an allocation, once it is over. Raises Unanswered if
    nothing happens for `patience` s."""
    loop = asyncio.get_running_loop()
    changes = store.watch(job_prefix(job), after=revision)
    progress = asyncio.create_task(_show_progress(job, stored, notify))
    try:
        async with asyncio.timeout(patience) as deadline:
            while stored.is_held and not (is_allocated and stored.stop):
                if not stored.may_be_led and stored.stop is None:
                    stored.stop = await _end_in_place_of_leader(store, job, lease_seconds)
                if stored.update(await anext(changes)):
                    deadline.reschedule(loop.time() + patience)
    except TimeoutError:
        raise Unanswered(
            f"job {job} was asked to end, and nothing happened for {duration(patience)}; "
            f"it is still {stored}, and will end when they answer"
        ) from None
    finally:
        progress.cancel()


async def _show_progress(job: str, stored: StoredJob, notify: Notify) -> None:
    while True:
        await asyncio.sleep(PROGRESS_SECONDS)
        notify(f"job {job} is still {stored}")


async def _end_in_place_of_leader(store: Store, job: str, lease_seconds: float) -> Stop | None:
    """Write that the job is over, unless somebody leads it after all, and will answer."""
    lease = await store.lease(lease_seconds)
    stop = Stop(f"{ASKED}, and no controller was left", "interrupted")
    try:
        guard = Guard(leader_key(job), await store.create(leader_key(job), b"everstep stop", lease))
        await store.create(key_of(job, stop), encode(stop), guard=guard)
    except (AlreadyExists, GuardFailed, LeaseLost):
        return None
    finally:
        await lease.revoke()
    return stop
