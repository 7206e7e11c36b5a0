"""The side job with which a controller's node has Slurm replace missing nodes, one by one."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Sequence, Set

from everstep.elastic.allocation.controller_node import ControllerNode
from everstep.elastic.allocation.single_nodes import STEADY_SECONDS, SingleNodes
from everstep.elastic.allocation.time_limit import MARGIN_SECONDS
from everstep.elastic.controller.workers.start import REGISTRATION_SECONDS
from everstep.elastic.launch.stored_job import latest_stop_request, read_agents
from everstep.elastic.linux.threads import in_thread
from everstep.elastic.protocol.keys import PERMITS, job_prefix, permits_in, stop_key
from everstep.elastic.protocol.messages import AgentRecord
from everstep.elastic.store.messages import has_plan

LOOK_SECONDS = 1.0
"""The time between two looks at a small job's agents. Slurm is asked only if there is a reason."""
AGAIN_SECONDS = 5.0
"""The time after a submission at which Slurm is asked about it, or gets the next try."""
WOULD_REFUSE = (
    "WARNING: `sbatch --test-only` has refused a job for a single node, and its error is in this "
    "log. While Slurm refuses such jobs, {}."
)


async def replace_lost_nodes(own: ControllerNode) -> None:
    """Keep a job in Slurm's queue for each node that has no agent. Only the leader's node acts."""
    job = own.slurm_job
    job.single_nodes = None
    if not await in_thread(job.replaces_nodes, own.settings):
        return
    await _until_started(own)
    nodes = job.single_nodes = SingleNodes(own.run.health.spawn_timeout_seconds)
    if await own.leads() and await _could_help(own, await read_agents(own.store, own.run.job)):
        await _warn_of_refusal(own)
    before = None
    due_at = 0.0
    while True:
        missing = await _missing(own)
        leads = await own.leads()
        if (missing, leads) != before or job.limit.used >= due_at:
            before = missing, leads
            due_at = job.limit.used + await _look(own, nodes, missing, leads=leads)
        await asyncio.sleep(LOOK_SECONDS * (1 + own.run.cluster.nodes / 200))


async def _until_started(own: ControllerNode) -> None:
    """Wait for the first plan, before which a node without an agent may only be slow."""
    limit = own.slurm_job.limit
    overdue_at = limit.used + 2 * REGISTRATION_SECONDS
    while limit.used < overdue_at and not await has_plan(own.store, own.run.job):
        await asyncio.sleep(LOOK_SECONDS)


async def _warn_of_refusal(own: ControllerNode) -> None:
    """Try a job before one is needed. This decides nothing, since a refusal may pass."""
    job = own.slurm_job
    if not await in_thread(job.singles.would_be_accepted, job.limit.left - MARGIN_SECONDS):
        requeues = "the job saves and requeues to replace a lost node, once another is idle"
        can_requeue = own.run.may_save and await in_thread(lambda: job.can_requeue)
        own.notify(WOULD_REFUSE.format(requeues if can_requeue else "no lost node is replaced"))


async def _missing(own: ControllerNode) -> Set[int]:
    """Return the numbers that have no agent, and that a single node could usefully take."""
    run = own.run
    agents = await read_agents(own.store, run.job)
    missing = {*range(run.cluster.nodes)} - {agent.node for agent in agents}
    if missing:
        # An agent that the leader has not dropped may be taking a new lease.
        permits = await own.store.get_prefix(job_prefix(run.job) + PERMITS)
        missing -= {node for node, _, _ in permits_in(run.job, permits.values)}
    return missing if missing and await _could_help(own, agents) else set()


async def _could_help(own: ControllerNode, agents: Sequence[AgentRecord]) -> bool:
    """Return whether a single node could join these agents before the job ends."""
    run = own.run
    limit = own.slurm_job.limit
    return not (
        # Another job may get another rack, and no NVLink to this one's nodes.
        any(agent.fabric for agent in agents)
        or limit.left < limit.notice(run.checkpoint.grace_seconds) + STEADY_SECONDS
        or await latest_stop_request(own.store, run.job) is not None
        or await own.store.get(stop_key(run.job)) is not None
    )


async def _look(
    own: ControllerNode, nodes: SingleNodes, missing: Set[int], *, leads: bool
) -> float:
    """Compare Slurm's queue with the `missing` nodes. Return the seconds to the next look."""
    job = own.slurm_job
    usual_seconds = own.settings.sinfo_seconds or math.inf
    queue = await in_thread(job.singles.queue)
    if queue is None:
        return usual_seconds
    nodes.observe(queue.singles, missing, job.limit.used)
    if not leads:
        return math.inf
    await in_thread(job.singles.cancel, [*queue.leftovers, *nodes.to_cancel()])
    wanted = nodes.to_submit() if queue.is_running else []
    if not wanted or await in_thread(job.is_scaled):
        return usual_seconds
    bad_hosts = await in_thread(job.bad_hosts, own.run) | nodes.unfit_hosts
    for node in wanted:
        if not await own.leads():
            break
        seconds = job.limit.left - MARGIN_SECONDS
        number = await in_thread(job.singles.submit, node, seconds, bad_hosts)
        tries_left = nodes.count_try(node, is_refused=not number)
        says = f"sbatch has refused a job to replace node{node}. Its error is in this log."
        if number:
            output = job.singles.output(node)
            says = f"Slurm job {number} will replace node{node}, and logs to {output}."
        own.notify(says if tries_left else f"{says} This was the last try.")
    return min(AGAIN_SECONDS, usual_seconds)
