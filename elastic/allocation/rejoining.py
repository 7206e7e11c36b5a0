"""What keeps a node that was away from rejoining a Slurm job that has given up on it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from everstep.elastic.agent.agent import Agent
from everstep.elastic.allocation.removals import QUESTION_SECONDS, QUESTIONS
from everstep.elastic.allocation.slurm_job import SlurmJob
from everstep.elastic.launch.stored_job import Notify
from everstep.elastic.linux.threads import in_thread
from everstep.elastic.protocol.keys import agent_key
from everstep.elastic.protocol.messages import AgentRecord
from everstep.elastic.store.messages import read_message
from everstep.elastic.store.port import Store

LOOK_SECONDS = 1.0


async def leave_if_removed(slurm_job: SlurmJob, agent: Agent, notify: Notify) -> None:
    """Ask Slurm until it answers, and have the agent leave if Slurm has removed its node."""
    for _ in range(QUESTIONS):
        why = await in_thread(slurm_job.why_removed)
        if why:
            notify(why)
            agent.drain()
        if why is not None:
            return
        await asyncio.sleep(QUESTION_SECONDS)


async def until_replaced(
    store: Store, job: str, node: int, host: str, has_lease: Callable[[], bool]
) -> AgentRecord:
    """Wait until another host than `host` has the number `node`, and return its record."""
    while True:
        await asyncio.sleep(LOOK_SECONDS)
        if not has_lease():
            holder = await read_message(store, job, agent_key(job, node), AgentRecord)
            if holder is not None and holder.host != host:
                return holder
