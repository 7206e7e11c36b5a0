"""When a Slurm job asks for a new allocation, and on which nodes. This module is pure.

Slurm adds no node to a running job, so a requeue replaces those that `single_nodes` cannot.

Slurm's hold of two minutes is kept if the job has saved nothing and asks for no other nodes, since
an outage of the storage may pass meanwhile. It also remains if Slurm refuses the update, as 22.05
does without accounting once the allocation has lost a node.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence, Set
from dataclasses import dataclass

import msgspec
from msgspec.structs import replace

from everstep.elastic.controller.state.rates import DEVICE_SECONDS
from everstep.elastic.planning.explain import few
from everstep.health.formatting import duration

EARLY_START = "StartTime=now+10"
"""The change that spares a requeued job Slurm's hold of two minutes.

The hold keeps the job's new credentials apart from the revoked ones. For that, slurmd only needs
them to be from a later second, by slurmctld's clock, and then forgets the revocation
(`cred_handle_reissue`, Slurm 22.05 to 26.05). Slurm starts no job until its processes and epilogs
have ended on every node that is not down. It then imposes the hold unless the start time is still
ahead (`batch_requeue_fini`), and so later than the revocation. Since the job makes this change
before it exits, a slow epilog or a node's slow clock only brings back the hold. A node that was
down may return at any time, so the hold never covered it.
"""
QUEUE_SECONDS = 30.0
"""The usual time between two allocations, since Slurm looks at its queue only now and then."""
FIRST_BACKOFF_SECONDS = 1800.0
MAX_BACKOFF_SECONDS = 86_400.0
BAD_SECONDS = 86_400.0
"""The time after which a broken node may have been repaired, and gets another chance."""
MAX_FRUITLESS = 3
"""The most requeues in a row of a job that saves nothing, on nodes that Slurm takes for healthy."""
MAX_UNRECORDED = 20
"""The most requeues in a row during which the run directory is too full for the record."""


class RequeueRecord(msgspec.Struct, frozen=True):
    """What a run remembers from one allocation to the next."""

    bad_hosts: dict[str, float] = {}
    """The broken nodes, each with the time at which it was found broken."""
    slurm_job: str = ""
    """The Slurm job that the following fields are about."""
    fewest_nodes: int = 0
    """Its smallest allocation so far. Slurm does not tell a running job its minimum."""
    excluded: frozenset[str] = frozenset()
    """The nodes that everstep has added to its --exclude."""
    fruitless: int = 0
    """Its latest allocations in a row that have saved nothing."""
    attempts: int = 0
    """Its requeues to grow since the last one that gained something."""
    throughput: float = 0.0
    """Its throughput before the latest attempt, relative to its full size."""
    restarts: int = 0
    """Its SLURM_RESTART_COUNT when this record was stored."""

    def in_allocation(self, slurm_job: str, nodes: int, now: float) -> RequeueRecord:
        """Return what still holds in an allocation of this many nodes."""
        bad_hosts = {host: at for host, at in self.bad_hosts.items() if now < at + BAD_SECONDS}
        if slurm_job != self.slurm_job:
            return RequeueRecord(bad_hosts, slurm_job, nodes)
        return replace(self, bad_hosts=bad_hosts, fewest_nodes=min(self.fewest_nodes, nodes))

    def with_health(self, broken: Set[str], training: Set[str], now: float) -> RequeueRecord:
        """Add the `broken` hosts, and forget those that are `training` on all their GPUs."""
        kept = {host: at for host, at in self.bad_hosts.items() if host not in training}
        return replace(self, bad_hosts=dict.fromkeys(sorted(broken), now) | kept)

    @property
    def backoff_seconds(self) -> float:
        """The time for which an allocation trains before the next attempt to grow."""
        if not self.attempts:
            return 0.0
        return min(FIRST_BACKOFF_SECONDS * 2.0 ** (self.attempts - 1), MAX_BACKOFF_SECONDS)


@dataclass(frozen=True, slots=True)
class Requeue:
    """How a run gets its next allocation."""

    node_changes: tuple[str, ...] = ()
    is_early: bool = False
    is_routine: bool = False
    """Whether the next job of a chain would do as well, without this job's part of the record."""

    @property
    def changes(self) -> tuple[str, ...]:
        """The arguments for `scontrol update`. The start time is last, as it counts from then."""
        return (*self.node_changes, EARLY_START) if self.is_early else self.node_changes


@dataclass(frozen=True, slots=True)
class Partition:
    """The nodes that Slurm could give to a job."""

    up: frozenset[str]
    """Those that are neither down nor drained, including the job's own."""
    idle: frozenset[str]
    held: frozenset[str]
    """The job's own nodes, without those that Slurm has taken back."""
    excluded: frozenset[str] = frozenset()
    """The job's --exclude."""
    required: frozenset[str] = frozenset()
    """The job's --nodelist."""

    def offered(self, record: RequeueRecord, *, at_once: bool) -> frozenset[str]:
        """Return the nodes that the user allows, or only those that a requeue gets `at_once`."""
        allowed = self.up - (self.excluded - record.excluded)
        return allowed & (self.idle | self.held) if at_once else allowed


@dataclass(frozen=True, slots=True)
class Training:
    """A job that is training below its full speed."""

    healthy: frozenset[str]
    """Its nodes whose GPUs all work."""
    throughput: float
    start_seconds: float
    """The time from the allocation's start to its first iteration."""
    horizon_seconds: float
    """The time for which a new allocation would be faster than this one."""


def horizon(until_limit: float, until_done: float, gpus: int, age: float) -> float:
    """Return the seconds for which a job of this many GPUs would gain from a requeue.

    The next allocation loses nodes too. It is expected to last until its first failure, or for the
    `age` in seconds at which this one has become short of them.
    """
    return min(until_limit, until_done, max(age, DEVICE_SECONDS / gpus))


def reason_to_grow(
    job: Training, partition: Partition, record: RequeueRecord, forecast: Callable[[int], float]
) -> str:
    """Return why the job should save and requeue now, or "" if it should train on.

    `forecast` gives the planner's throughput on a number of healthy nodes.
    """
    offered = partition.offered(record, at_once=True)
    if len(offered) < record.fewest_nodes or not partition.required <= offered:
        # The job might wait in the queue until a repair.
        return ""
    good = offered - (record.bad_hosts.keys() - job.healthy)
    gained = good - job.healthy
    if not gained:
        return ""
    # If the job leaves healthy nodes unused, as after `everstep drain`, more of them do not help.
    before = max(job.throughput, forecast(len(job.healthy & offered)))
    after = forecast(len(good))
    # Saving and exiting are assumed to take as long as starting and loading.
    pause = QUEUE_SECONDS + 2 * job.start_seconds
    if after * (job.horizon_seconds - pause) <= before * max(0.0, job.horizon_seconds):
        return ""
    return (
        f"a requeue can add {', '.join(few(sorted(gained)))}, and raise the throughput from "
        f"{before:.0%} to {after:.0%} for a pause of about {duration(pause)}"
    )


def hosts_to_avoid(record: RequeueRecord, partition: Partition, nodes: int) -> frozenset[str]:
    """Return as many bad hosts as others can replace, in a job of this many `nodes`.

    A node with a broken GPU is better than none, and than a job that can never start.
    """
    # A job that is trying to grow can train as it is, so it must not wait for busy nodes.
    offered = partition.offered(record, at_once=record.attempts > 0)
    bad = (record.bad_hosts.keys() & offered) - partition.required
    newest_first = sorted(bad, key=lambda host: (-record.bad_hosts[host], host))
    surplus = len(offered) - max(nodes, record.fewest_nodes)
    return frozenset(newest_first[: max(0, surplus)])


def after_allocation(
    record: RequeueRecord, *, has_progressed: bool, may_do_better: bool
) -> RequeueRecord | None:
    """Return the record for the next allocation, or None if that would end like this one."""
    if has_progressed:
        return replace(record, fruitless=0)
    if may_do_better and record.fruitless < MAX_FRUITLESS:
        return replace(record, fruitless=record.fruitless + 1)
    return None


def next_requeue(record: RequeueRecord, node_changes: Sequence[str]) -> Requeue:
    """Return how to requeue a job, whose `record` has counted the allocation that is ending."""
    return Requeue(
        tuple(node_changes),
        # A job that only tries the same again keeps Slurm's hold, in which an outage may pass.
        is_early=bool(node_changes) or not record.fruitless,
        is_routine=not (node_changes or record.excluded or record.fruitless or record.attempts),
    )
