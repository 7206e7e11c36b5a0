"""The Slurm allocations of a simulated job, and the nodes that wait outside them. Pure."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from math import ceil, inf

from everstep.elastic.allocation import requeues
from everstep.trainer.tools.simulation.damage import Change
from everstep.trainer.tools.simulation.scenario import Scenario


class Allocations:
    """The end of the present allocation, and the repaired GPUs that are idle outside it.

    Without a time limit, there is no scheduler, and the job gets every GPU back at once. A job that
    `replaces_nodes` asks for single ones, but not for those that it still holds with a broken GPU.
    """

    def __init__(
        self, scenario: Scenario, start_seconds: float, *, is_job_array: bool, replaces_nodes: bool
    ) -> None:
        self._scenario = scenario
        self.is_closed = scenario.time_limit is not None and not is_job_array
        """Whether the job is one Slurm job, which needs a requeue to start again."""
        self._replaces_nodes = replaces_nodes
        self._broken: dict[int, int] = {}
        """By block, a bit for each GPU that only a requeue brings back."""
        self._start_seconds = start_seconds
        self._record = requeues.RequeueRecord()
        self._began_at = 0.0
        self.ends_at = inf
        self.returns: dict[int, Change] = {}
        """By block, the change with which the next allocation would get its idle GPUs."""

    def can_begin(self, gpus_out: int) -> bool:
        """Return whether Slurm would start the job while this many GPUs are in repair."""
        is_short = gpus_out > self._scenario.spares + self._scenario.stranded
        return not (is_short and self.is_closed and self._scenario.fixed_nodes)

    def begin(self, at: float, gpus_out: int) -> None:
        """Begin an allocation of all healthy nodes."""
        if self._scenario.time_limit:
            self._began_at = at
            self.ends_at = at + self._scenario.time_limit
            self._record = self._record.in_allocation("simulated", self._nodes(gpus_out), at)

    def release(self) -> Iterable[Change]:
        """End the allocation, and return the repairs that have waited for that."""
        returns = self.returns
        self.returns = {}
        self._broken.clear()
        return returns.values()

    def seen_by_job(self, changes: Iterable[Change]) -> Iterator[Change]:
        """Yield the changes inside the allocation, and keep the others for the next one."""
        for change in changes:
            if not (self.is_closed and change.mask):
                yield change
                continue
            waiting = self.returns.pop(change.block, None)
            was_idle = idle = waiting.mask if waiting else 0
            broken = self._broken.pop(change.block, 0)
            if change.failure is None:
                idle |= change.mask & broken if self._replaces_nodes else change.mask
                broken &= ~change.mask
            elif change.failure.seconds:
                idle &= ~change.mask
                if change.failure.drains or change.failure.gpus < self._scenario.node:
                    broken |= change.mask
            if broken:
                self._broken[change.block] = broken
            held = change.after - idle.bit_count()
            if idle:
                self.returns[change.block] = change._replace(before=held, failure=None, mask=idle)
            if change.mask & ~(was_idle | idle):
                yield change._replace(before=change.before - was_idle.bit_count(), after=held)

    def should_grow(
        self, now: float, throughput: float, gpus_out: int, forecast: Callable[[bool], float]
    ) -> bool:
        """Return whether a real job would requeue now to get the idle nodes.

        `forecast` gives the throughput with or without them.
        """
        scenario = self._scenario
        gpus = sum(change.after - change.before for change in self.returns.values())
        # Naming thousands of nodes would be slow, so the job's own are left out of every count.
        idle = frozenset(map(str, range(ceil(gpus / scenario.host))))
        fewest = self._record.fewest_nodes - self._nodes(gpus_out)
        age = now - self._began_at
        horizon = requeues.horizon(self.ends_at - now, inf, scenario.shape.workers, age)
        reason = requeues.reason_to_grow(
            requeues.Training(frozenset(), throughput, self._start_seconds, horizon),
            requeues.Partition(up=idle, idle=idle, held=frozenset()),
            requeues.RequeueRecord(fewest_nodes=fewest),
            lambda nodes: forecast(nodes > 0),
        )
        return bool(reason)

    def _nodes(self, gpus_out: int) -> int:
        return (self._scenario.gpus - gpus_out) // self._scenario.host
