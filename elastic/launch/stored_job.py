"""A job's keys in the store: its live processes, the claim on its name, and stop requests.

The launcher, every controller and every agent each hold a key under a lease. A job without any such
key is over, however it ended. If its processes were killed, their leases last for a few more
seconds. During that time, the job differs from a live one only in that nothing is written. So both
`claimed` and `end_job` wait, and report which processes they are waiting for.

etcd may also end all leases of a live job at once. So a job counts as killed only when its agents
have had the time to take new ones (`read_settled_job`).
"""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager, suppress

from everstep.elastic.leader.last_resort import messages_in, with_discard_note
from everstep.elastic.linux.any_user import user_name
from everstep.elastic.planning.explain import few
from everstep.elastic.protocol.keys import (
    AGENTS,
    PERMITS,
    controller_key,
    decode,
    encode,
    job_prefix,
    key_of,
    launcher_key,
    leader_key,
    node_of_agent,
    start_key,
    stop_key,
    token_key,
)
from everstep.elastic.protocol.messages import (
    AgentRecord,
    DrainRequested,
    DrainSource,
    Stop,
    StopRequested,
)
from everstep.elastic.protocol.messages.requests import ASKED, StoppedBy
from everstep.elastic.store.held_keys import held
from everstep.elastic.store.messages import read_message, read_messages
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
"""The longest time that a stopping job may go without showing progress."""
PROGRESS_SECONDS = 5.0
"""The interval between messages that tell a waiting user which processes remain."""
LATE_SECONDS = 5.0
"""The time by which a store may be late in expiring a lease."""
RETURN_LOOKS = 10
"""The number of looks for agents that may be taking new leases. They are counted instead of time,
because no agent can return during an outage."""
LOOK_SECONDS = 1.0
CANNOT_SAVE = (
    "WARNING: everstep cannot save this job, because it has no hooks. Its command gets SIGTERM, "
    "and loses the iterations since its last checkpoint unless it saves then, as Megatron does "
    "with --exit-signal-handler."
)

Notify = Callable[[str], None]
"""A function that shows the user a progress message."""


class OtherJob(ValueError):
    """The store has a conflicting job under this job's name. The message says what to do."""


class NoJob(ValueError):
    """The store has no running job with this name."""


class Unanswered(RuntimeError):
    """A job was asked to stop, but did not. The message lists its remaining processes."""


class StoredJob:
    """A job's state in the store, which `update` keeps current.

    `holders` describes the processes that hold a lease, by key. `leader` is the leading controller,
    and `stop` is the job's outcome once it has ended.
    """

    def __init__(self, job: str) -> None:
        self._job = job
        self.holders: dict[str, str] = {}
        self.leader: str | None = None
        self.stop: Stop | None = None

    def update(self, change: Change) -> bool:
        """Apply a change from the store, and return whether it affected this state."""
        before = dict(self.holders), self.leader, self.stop
        job = self._job
        key = change.key
        value = change.value
        name = None if value is None else value.decode(errors="replace")
        if key == leader_key(job):
            self.leader = name
        elif key == stop_key(job):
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
        """Whether any process of the job still holds a lease."""
        return bool(self.holders) or self.leader is not None

    @property
    def has_agents(self) -> bool:
        """Whether any agent holds a lease."""
        return any(node_of_agent(self._job, key) is not None for key in self.holders)

    @property
    def may_be_led(self) -> bool:
        """Whether the job has a leader, or a controller that could become the leader."""
        controllers = controller_key(self._job, "")
        return self.leader is not None or any(key.startswith(controllers) for key in self.holders)

    def __str__(self) -> str:
        names = ", ".join(few(self.holders.values())) or "none"
        return f"processes: {names}; leader: {self.leader or 'none'}"


async def read_job(store: Store, job: str) -> tuple[StoredJob, int]:
    """Return the job's current state and the store's revision. Raises NoJob if there is none."""
    found = await store.get_prefix(job_prefix(job))
    if not found.values:
        raise NoJob(f"The store has no job {job}.")
    stored = StoredJob(job)
    for key, value in found.values.items():
        stored.update(Change(key, value, found.revision))
    return stored, found.revision


async def read_settled_job(store: Store, job: str) -> StoredJob:
    """Return the job's state, once no agents are about to return to it. Raises NoJob.

    An agent with a permit may take a new lease. But a killed job leaves its permits behind, so they
    are only a reason to wait.
    """
    for _ in range(RETURN_LOOKS):
        stored, _ = await read_job(store, job)
        if stored.has_agents or stored.stop is not None:
            break
        if not (await store.get_prefix(job_prefix(job) + PERMITS)).values:
            break
        await asyncio.sleep(LOOK_SECONDS)
    return stored


@asynccontextmanager
async def claimed(
    store: Store, job: str, lease_seconds: float, notify: Notify
) -> AsyncIterator[None]:
    """Claim the name `job` for a new run until the end of the block.

    The keys of an earlier run are deleted once its last lease has ended, which takes at most
    `lease_seconds`, and no agent has returned. Raises OtherJob if the earlier run is still running.
    """
    await _until_free(store, job, lease_seconds, notify)
    own = launcher_key(job)
    name = f"process {os.getpid()} on {socket.gethostname()}"
    async with AsyncExitStack() as stack:
        claim = held(store, own, name.encode(), lease_seconds, is_exclusive=True)
        try:
            guard = Guard(own, await stack.enter_async_context(claim))
        except AlreadyExists:
            raise OtherJob(f"Another process is starting job {job} right now.") from None
        await empty_job(store, job, guard)
        yield


async def empty_job(store: Store, job: str, guard: Guard, *kept: str) -> None:
    """Delete all store keys of a job, except the key that `guard` checks and those in `kept`."""
    # The token goes first, so that a user without permission to delete it deletes nothing.
    for key in (token_key(job), *(await store.get_prefix(job_prefix(job))).values):
        if key not in (guard.key, *kept):
            await store.delete(key, guard)


async def _until_free(store: Store, job: str, lease_seconds: float, notify: Notify) -> None:
    """Wait until no process holds a lease for the job. Raises OtherJob if one is alive."""
    try:
        stored, revision = await read_job(store, job)
        if stored.is_held:
            seconds = lease_seconds + LATE_SECONDS
            notify(
                f"Job {job} is already in the store ({stored}). Waiting up to {duration(seconds)} "
                "for its leases to expire, in case it was killed."
            )
            await _follow_leases(store, job, stored, revision, seconds)
        if not stored.is_held:
            stored = await read_settled_job(store, job)
    except NoJob:
        return
    if stored.is_held:
        raise OtherJob(
            f"Job {job} is running ({stored}). End it with `everstep stop`, or give this job "
            "another name with `job:` in the job file."
        )
    if stored.stop is None:
        notify(f"An earlier run of job {job} was killed. Deleting its keys from the store.")


async def _follow_leases(
    store: Store, job: str, stored: StoredJob, revision: int, seconds: float
) -> None:
    """Keep `stored` current until the job's leases have all ended, for at most `seconds`.

    Returns at once if a write to the store shows that the job is still running.
    """
    requests = key_of(job, StopRequested(""))
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            async for change in store.watch(job_prefix(job), after=revision):
                stored.update(change)
                if not stored.is_held:
                    return
                if change.value is not None and change.key != requests and stored.stop is None:
                    return


async def tell_if_over(store: Store, job: str, notify: Notify) -> None:
    """Tell the user how to resume the job if it is already over, since its processes will exit."""
    if await store.get(stop_key(job)) is not None:
        notify(f"Job {job} is already over. To resume it, free its name with `everstep stop`.")


async def request_stop(store: Store, job: str, request: StopRequested) -> None:
    """Ask the leader of `job` to end the job."""
    await store.put(key_of(job, request), encode(request))


async def is_leader(store: Store, job: str, controller: str) -> bool:
    """Return whether the controller of this name leads the job."""
    return await store.get(leader_key(job)) == controller.encode()


async def read_agents(store: Store, job: str) -> list[AgentRecord]:
    """Return the records of the job's live agents."""
    return await read_messages(store, job, job_prefix(job) + AGENTS, AgentRecord)


async def is_stopped_by_user(store: Store, job: str) -> bool:
    """Return whether the latest request to end `job` came from `everstep stop`."""
    request = await latest_stop_request(store, job)
    return request is not None and request.by_user


async def latest_stop_request(store: Store, job: str) -> StopRequested | None:
    """Return the latest request to end `job`, if there is one."""
    return await read_message(store, job, key_of(job, StopRequested(ASKED)), StopRequested)


async def nodes_on_host(store: Store, job: str, host: str) -> list[int]:
    """Return the nodes whose agents now run on `host`, which may have or lack its domain.

    The journal is not asked, because a number may have passed to another host since. Raises
    ValueError unless exactly one host has that name.
    """
    found = await store.get_prefix(job_prefix(job))
    if not found.values:
        raise NoJob(f"The store has no job {job}.")
    nodes: dict[str, list[int]] = {}
    for message in messages_in(job, found.values):
        if isinstance(message, Stop):
            raise NoJob(over_message(job, message))
        if isinstance(message, AgentRecord) and message.host:
            nodes.setdefault(message.host, []).append(message.node)
    if host in nodes:
        return sorted(nodes[host])
    similar = sorted(it for it in nodes if it == host.split(".")[0] or it.split(".")[0] == host)
    if len(similar) > 1:
        raise ValueError(f"{host} may mean {' or '.join(similar)}. Give the full name.")
    if not similar:
        hosts = ", ".join(few(sorted(nodes))) or "none"
        raise ValueError(
            f"The job has no agent on a host named {host} (its hosts: {hosts}). Give one of its "
            "hosts, or the node's number, such as 3 for node3."
        )
    return sorted(nodes[similar[0]])


async def request_drain(store: Store, job: str, node: int, reason: str) -> None:
    """Ask the leader of `job` to move the work off `node`.

    An empty `reason` withdraws the request. Raises NoJob if the job does not exist or is over.
    """
    stored, _ = await read_job(store, job)
    if stored.stop is not None:
        raise NoJob(over_message(job, stored.stop))
    request = DrainRequested(node, reason, DrainSource.USER if reason else None, user_name())
    await store.put(key_of(job, request), encode(request))


def over_message(job: str, stop: Stop) -> str:
    """Return the sentence that tells the user how a job ended."""
    return f"Job {job} is over ({stop.outcome}: {stop.reason})."


async def end_job(
    store: Store,
    job: str,
    lease_seconds: float,
    notify: Notify,
    *,
    wait: bool = True,
    save: bool | None = False,
    save_seconds: float = 0.0,
    has_hooks: bool = True,
    name: str = "",
) -> None:
    """End a job and delete it from the store, so that it can be started again on any host.

    The leader ends the job. If no controller is left, this process ends it instead. Without `wait`,
    this function returns as soon as a running job was asked to end. `save` is as in
    `StopRequested.by_command`, and saving may take `save_seconds`. A user who has permission only
    to request a stop also ends the job, but leaves its keys in the store. `name` is what the user
    calls the job, if that is not its name in the store.

    Raises NoJob if the job does not exist, and Unanswered if its processes do not exit.
    """
    stored, revision = await read_job(store, job)
    # In an allocation, the store may end with the job, and the next launch frees the name.
    is_allocated = await store.get(start_key(job)) is not None
    if stored.is_held:
        if stored.stop is None:
            if save is not False and not has_hooks:
                notify(CANNOT_SAVE)
            await request_stop(store, job, StopRequested.by_command(save=save, user=user_name()))
        notify(f"Asked job {name or job} to end ({stored}).")
        if not wait:
            return
        saves = save is not False
        patience = ANSWER_SECONDS + (save_seconds if saves else 0.0)
        await _until_ended(
            store, job, stored, revision, lease_seconds, patience, notify, is_allocated, saves
        )
    if stored.stop is not None:
        notify(over_message(name or job, stored.stop))
        if has_hooks and save is not False and stored.stop.saves_snapshots:
            notify("The agents were told to write any snapshots that they hold.")
        if has_hooks and save and stored.stop.outcome not in {"saved", "completed"}:
            notify("The job saved no checkpoint. It will resume from the newest state on disk.")
        if is_allocated and stored.is_held:
            return
    try:
        async with claimed(store, job, lease_seconds, notify):
            notify(f"The name {job} is free.")
    except StoreForbidden as error:
        notify(f"The name {job} is still taken, because this user cannot free it. {error}")


async def _until_ended(
    store: Store,
    job: str,
    stored: StoredJob,
    revision: int,
    lease_seconds: float,
    patience: float,
    notify: Notify,
    is_allocated: bool,
    saves: bool,
) -> None:
    """Wait until all of the job's processes have left the store.

    In a Slurm or torchrun allocation, wait only until the job is marked as over. Raises Unanswered
    if nothing happens for `patience` seconds.
    """
    loop = asyncio.get_running_loop()
    changes = store.watch(job_prefix(job), after=revision)
    progress = asyncio.create_task(_show_progress(stored, notify))
    try:
        async with asyncio.timeout(patience) as deadline:
            while stored.is_held and not (is_allocated and stored.stop):
                if not stored.may_be_led and stored.stop is None:
                    stored.stop = await _end_in_place_of_leader(store, job, lease_seconds, saves)
                if stored.update(await anext(changes)):
                    deadline.reschedule(loop.time() + patience)
    except TimeoutError:
        raise Unanswered(
            f"The job was asked to end, but nothing happened for {duration(patience)} "
            f"({stored}). The job will end when these processes respond."
        ) from None
    finally:
        progress.cancel()


async def _show_progress(stored: StoredJob, notify: Notify) -> None:
    while True:
        await asyncio.sleep(PROGRESS_SECONDS)
        notify(f"Still waiting for the job to end ({stored}).")


async def _end_in_place_of_leader(
    store: Store, job: str, lease_seconds: float, saves: bool
) -> Stop | None:
    """Mark a job that has no controller left as ended. If it `saves`, the agents do so alone.

    If the job turns out to have a leader, return None and leave the ending to that leader.
    """
    found = await store.get_prefix(job_prefix(job))
    lease = await store.lease(lease_seconds)
    stop = Stop(f"{ASKED}, and no controller was left", "interrupted", saves, StoppedBy.COMMAND)
    stop = with_discard_note(stop, messages_in(job, found.values))
    try:
        guard = Guard(leader_key(job), await store.create(leader_key(job), b"everstep stop", lease))
        await store.create(key_of(job, stop), encode(stop), guard=guard)
    except (AlreadyExists, GuardFailed, LeaseLost):
        return None
    finally:
        await lease.revoke()
    return stop
