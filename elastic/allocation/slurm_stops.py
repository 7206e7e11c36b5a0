"""The requests with which a controller's node ends a Slurm allocation of its own accord."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress

from msgspec.structs import replace

from everstep.elastic.allocation.controller_node import ControllerNode
from everstep.elastic.launch.stored_job import is_stopped_by_user, request_stop
from everstep.elastic.linux.threads import in_thread
from everstep.elastic.protocol.keys import encode, key_of, stop_key
from everstep.elastic.protocol.messages import StopRequested
from everstep.elastic.run_files.polling import Changes
from everstep.elastic.run_files.run_dir import JOURNAL
from everstep.elastic.store.port import AlreadyExists, StoreUnavailable

LOOK_SECONDS = 5.0
"""The time between two looks at the journal, on the leader's node."""
QUIET_SECONDS = 30.0
"""The same while the journal does not change, unless slurm.sinfo_seconds gives it."""
URGENT_FRACTION = 0.25
"""The last part of the notice, in which a job that has not saved yet acts as after SIGTERM."""
LAST_SECONDS = 3.0
"""The time before the limit at which it is requeued, with the same SIGTERM as at the limit."""
STORE_SECONDS = 5.0
"""How long a requeue waits for etcd, which SIGTERM has restarted, or left without a quorum."""


async def stop_at_time_limit(node: ControllerNode) -> None:
    """Have the job save and stop shortly before its time limit."""
    run = node.run
    store = node.store
    limit = node.slurm_job.limit
    can_requeue = await in_thread(lambda: node.slurm_job.can_requeue)
    # Without hooks, a stop may lose what the command would save later, and only buys a requeue.
    if not (run.checkpoint.is_on or (run.may_save and can_requeue)):
        return
    grace_seconds = run.checkpoint.grace_seconds
    await in_thread(limit.refresh)
    await limit.until_notice(grace_seconds, node.settings.sinfo_seconds, node.leads)
    request = StopRequested("the allocation is close to its time limit", save=True)
    await _request(node, request)
    await asyncio.sleep(limit.left - URGENT_FRACTION * limit.notice(grace_seconds))
    by_user = await is_stopped_by_user(store, run.job)
    await request_stop(store, run.job, replace(request, by_user=by_user, is_urgent=True))
    await asyncio.sleep(limit.left - LAST_SECONDS)
    is_saving = await store.get(stop_key(run.job)) is None
    if is_saving and not by_user and await node.leads():
        await in_thread(node.slurm_job.requeue_before_timeout)


async def on_sigterm(node: ControllerNode, is_terminated: asyncio.Event) -> None:
    """Requeue a job that has failed with its first node. The save may outlast KillWait."""
    await is_terminated.wait()
    # Slurm may kill this node before the job's end, and give the pending ones its host.
    closing = in_thread(node.slurm_job.close_singles)
    with suppress(TimeoutError, StoreUnavailable):
        async with asyncio.timeout(STORE_SECONDS):
            if await is_stopped_by_user(node.store, node.run.job):
                return
    await in_thread(node.slurm_job.requeue_if_script_was_killed)
    await closing


async def stop_to_grow(
    node: ControllerNode, has_trained: Callable[[], bool], forecast: Callable[[int], float]
) -> None:
    """Keep track of broken nodes, and have the job save and stop once a requeue pays."""
    job = node.slurm_job
    seconds = node.settings.sinfo_seconds or QUIET_SECONDS
    changes = Changes([node.run.run_dir / JOURNAL], seconds)
    reason = ""
    while not reason and not await in_thread(has_trained):
        await asyncio.sleep(LOOK_SECONDS)
        if await node.leads():
            reason = await in_thread(job.why_not_wait, node.run)
    job.note_first_step()
    while not reason:
        await asyncio.sleep(LOOK_SECONDS)
        if await node.leads() and await in_thread(changes.are_likely):
            reason = await in_thread(job.look, node.run, node.settings, forecast)
    await _request(node, StopRequested(reason, save=True))


async def _request(node: ControllerNode, request: StopRequested) -> None:
    # An earlier request may be the user's, after which the job must not be requeued.
    with suppress(AlreadyExists):
        await node.store.create(key_of(node.run.job, request), encode(request))
        node.notify(f"The job will {node.run.at_stop}, because {request.reason}.")
