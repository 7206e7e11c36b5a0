"""When a Slurm job submits a job for a single node, and when it cancels one. This module is pure.

Slurm adds no node to a running job. So the main job submits its own batch script again, for one
node, which takes a missing node's number and joins late. Slurm's queue is the only record of these
jobs, so a new leader finds those of the previous one.

If a single node's job is cancelled or preempted, that node drains, and the main job asks for
another. If the main job has lost its first node and later its other tasks, a running single node
requeues or cancels it when the training ends. Without one, it holds its nodes until the time limit.
If all its processes are killed at once, a pending job stays in the queue until the next allocation
cancels it or its deadline passes. Should it start before, it leaves without touching the run.

Slurm places a single node without regard to the others' switches. Such a node runs no etcd, so
losing two of a launch's first three nodes still costs a start.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence, Set
from dataclasses import dataclass

MAX_TRIES = 3
"""The most jobs in a row for one number that are refused, fail to join, or do not stay."""
STEADY_SECONDS = 300.0
"""The time after which a node has stayed. An allocation with less to go asks for none."""
MAX_UNDER_WAY = 16
"""The most jobs at once that have yet to join, since sites limit each user's jobs."""
PENDING_SECONDS = 120.0
"""The time after which a requeue may take the idle nodes that Slurm does not give to such a job."""
ACTIVE = ("RUNNING", "CONFIGURING", "RESIZING", "SIGNALING", "STOPPED", "SUSPENDED")
"""The states of a job that has its nodes, and that is not ending."""


@dataclass(frozen=True, slots=True)
class Single:
    """The job of a single node, as Slurm lists it."""

    job: int
    node: int
    state: str
    host: str = ""

    @property
    def is_pending(self) -> bool:
        """Whether the job waits for a node."""
        return self.state == "PENDING"

    @property
    def is_alive(self) -> bool:
        """Whether the job is pending, or has a node and is not ending."""
        return self.is_pending or self.state in ACTIVE


class SingleNodes:
    """One controller node's view of the missing nodes, and of the jobs that replace them.

    A job that has got its node must join within `start_seconds`.
    """

    def __init__(self, start_seconds: float) -> None:
        self.unfit_hosts: set[str] = set()
        """The hosts on which such a job has started, but has never joined."""
        self._start_seconds = start_seconds
        self._now = 0.0
        self._missing: Set[int] = frozenset()
        self._alive: list[Single] = []
        self._since: dict[Single, float] = {}
        """When each job was first seen in its state."""
        self._joined: set[int] = set()
        """The jobs that were seen while their number had an agent."""
        self._back_at: dict[int, float] = {}
        self._tries: Counter[int] = Counter()
        self._is_refused: dict[int, bool] = {}

    def observe(self, singles: Sequence[Single], missing: Set[int], now: float) -> None:
        """Take in Slurm's jobs, and the numbers that have no agent."""
        for node in missing - self._missing:
            if now >= self._back_at.get(node, now) + STEADY_SECONDS:
                del self._tries[node]
        self._back_at |= dict.fromkeys(self._missing - missing, now)
        self._joined |= {it.job for it in singles if it.node not in missing}
        failed = (it for it in singles if not it.is_alive and it.job not in self._joined)
        self.unfit_hosts |= {it.host for it in failed if it.host}
        self._alive = sorted((it for it in singles if it.is_alive), key=lambda it: it.job)
        self._since = {it: self._since.get(it, now) for it in self._alive}
        self._missing = missing
        self._now = now

    def to_cancel(self) -> list[Single]:
        """Return the jobs that are lost, stuck at their start, or pending without a need."""
        wanted = self._under_way().values()
        unwanted = (it for it in self._alive if it not in wanted)
        return [it for it in unwanted if it.is_pending or it.node in self._missing]

    def to_submit(self) -> list[int]:
        """Return the numbers for which to submit a job now."""
        under_way = self._under_way()
        nodes = sorted(self._missing - under_way.keys())
        allowed = max(0, MAX_UNDER_WAY - len(under_way))
        return [node for node in nodes if self._tries[node] < MAX_TRIES][:allowed]

    def count_try(self, node: int, *, is_refused: bool = False) -> int:
        """Count a submission, whether or not Slurm has accepted it. Return the tries left."""
        self._tries[node] += 1
        self._is_refused[node] = is_refused
        return MAX_TRIES - self._tries[node]

    @property
    def are_refused(self) -> bool:
        """Whether Slurm has refused the latest job for a node that is still missing."""
        return any(map(self._is_refused.get, self._missing))

    @property
    def hosts(self) -> set[str]:
        """The hosts that the jobs hold."""
        return {it.host for it in self._alive if it.host}

    def spares_a_requeue(self, idle_seconds: float) -> bool:
        """Return whether to wait for single nodes, while a requeue could have had idle ones."""
        return bool(self.to_submit()) or any(
            not it.is_pending or min(self._age(it), idle_seconds) < PENDING_SECONDS
            for it in self._under_way().values()
        )

    @property
    def may_bring_gpus(self) -> bool:
        """Whether a node may still come, or has just come and may be starting its workers."""
        arrivals = (at for node, at in self._back_at.items() if node not in self._missing)
        is_new = any(self._now < at + self._start_seconds for at in arrivals)
        return bool(is_new or self.to_submit() or self._under_way())

    def _under_way(self) -> dict[int, Single]:
        """Return the oldest job that may yet join for each missing number."""
        found: dict[int, Single] = {}
        for single in self._alive:
            is_stuck = not single.is_pending and self._age(single) > self._start_seconds
            if single.node in self._missing and not (is_stuck or single.job in self._joined):
                found.setdefault(single.node, single)
        return found

    def _age(self, single: Single) -> float:
        return self._now - self._since[single]
