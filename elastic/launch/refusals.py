"""The store's record of agents that could not start, which tells a bad job from a bad node.

A misspelled flag and a node without its mount give the same kind of error. A cluster manager must
give up on the first, and keep replacing the second. So the job is to blame only if it is not
running, and most nodes have failed repeatedly.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

import msgspec

from everstep.elastic.planning.explain import few
from everstep.elastic.protocol.keys import (
    AGENTS,
    REFUSALS,
    job_prefix,
    refusal_key,
    resumed_key,
    stop_key,
)
from everstep.elastic.store.messages import has_plan
from everstep.elastic.store.port import Store

ATTEMPTS = 3
"""The starts that a node gets."""
TRANSIENT_ATTEMPTS = 10
"""The starts after transient errors. With Kubernetes' backoff, ten take about half an hour."""
MAX_CHARACTERS = 1000


class Refusal(msgspec.Struct, frozen=True):
    """The latest error with which the agent of a node has exited."""

    node: int
    host: str
    problem: str
    may_be_transient: bool
    attempts: int = 1

    @property
    def is_lasting(self) -> bool:
        """Whether the node has used up its attempts."""
        return self.attempts >= (TRANSIENT_ATTEMPTS if self.may_be_transient else ATTEMPTS)


async def record_refusal(store: Store, job: str, refusal: Refusal) -> None:
    """Count a failed start. An agent that joins the job deletes its node's record."""
    key = refusal_key(job, refusal.node)
    problem = refusal.problem.encode(errors="replace").decode()
    earlier = await store.get(key)
    attempts = 1 + (msgspec.json.decode(earlier, type=Refusal).attempts if earlier else 0)
    if len(problem) > MAX_CHARACTERS:
        problem = f"{problem[: MAX_CHARACTERS // 2]} ... {problem[-MAX_CHARACTERS // 2 :]}"
    # A job that resumes has been accepted before, so even a missing file is probably an outage.
    may_be_transient = refusal.may_be_transient or bool(await store.get(resumed_key(job)))
    counted = Refusal(refusal.node, refusal.host, problem, may_be_transient, attempts)
    await store.put(key, msgspec.json.encode(counted))


async def read_refusals(store: Store, job: str) -> list[Refusal]:
    """Return the record of each node whose agent could not start."""
    found = await store.get_prefix(job_prefix(job) + REFUSALS)
    return [msgspec.json.decode(value, type=Refusal) for value in found.values.values()]


async def give_up_if_refused(store: Store, job: str, nodes: int) -> bool:
    """Return whether further starts are pointless for this job of `nodes` nodes.

    If so, the job's next launch gets all its attempts again. The errors stay for the status.
    """
    refusals = await read_refusals(store, job)
    if 2 * sum(it.is_lasting for it in refusals) <= nodes or await _is_running(store, job):
        return False
    reset = (msgspec.structs.replace(it, attempts=0) for it in refusals)
    await asyncio.gather(
        *(store.put(refusal_key(job, it.node), msgspec.json.encode(it)) for it in reset)
    )
    return True


async def _is_running(store: Store, job: str) -> bool:
    if (await store.get_prefix(job_prefix(job) + AGENTS)).values:
        return True
    # A job that has lost all its agents waits for them until its controller ends it.
    return await has_plan(store, job) and await store.get(stop_key(job)) is None


def describe_refusals(refusals: Sequence[Refusal]) -> str:
    """Return the most common error and the hosts that had it, or "" if there is none."""
    problems = [refusal.problem for refusal in refusals]
    common = max(problems, key=problems.count, default="")
    hosts = few(f"{it.host} (node{it.node})" for it in refusals if it.problem == common)
    return common and f"The job was refused on {', '.join(hosts)}: {common}"
