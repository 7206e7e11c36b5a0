"""The planner's input: the available workers, and the GPUs and layouts to avoid. Pure.

The planner avoids these kinds of GPUs:

- A *quarantined* GPU has recently failed too often. It gets no work, whatever process runs on it,
  unless there would be no plan without it.
- A *leaving* GPU is about to be given up. Its worker gets no position, unless there would be no
  plan without it.
- A *degraded* GPU still works, but its hardware reports trouble. It leaves only if another GPU
  takes its position.
- An *asked* GPU leaves at the request of someone who can wait. It stays if the job would end
  otherwise, and it is kept before any quarantined or other leaving GPU.
- A *suspect* GPU sits out a rerun. If the job cannot spare it, it is used before any GPU that
  really leaves.
- The GPUs of a *bad* node, which failed in an earlier job, stay spares while that costs no rank.
- The healthy GPUs of a *damaged* node stay spares while that costs no speed.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Set
from dataclasses import dataclass, replace

from everstep.elastic.planning.shape.job_shape import JobShape
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.protocol.topology import Member
from everstep.health.events import DeviceId
from everstep.ntp.layout.coordinate import Coordinate
from everstep.ntp.layout.ranges import Range


@dataclass(frozen=True, slots=True)
class PlannerInput:
    """Everything that the planner knows about the job's current condition."""

    generation: int
    workers: Mapping[DeviceId, Member]
    """The ready worker processes, by device."""
    history: Mapping[int, Plan]
    """The plans of this run, by generation number."""
    rendezvous: str
    preferred: Mapping[Coordinate, DeviceId]
    """The preferred device of each position (replica, pipeline stage, TP rank)."""
    quarantined: frozenset[DeviceId] = frozenset()
    """The GPUs that get no work after repeated failures, unless no plan is possible without them.
    """
    leaving: frozenset[DeviceId] = frozenset()
    """The GPUs that are about to be given up, unless no plan is possible without them."""
    degraded: frozenset[DeviceId] = frozenset()
    """The GPUs in `leaving` that report hardware trouble but still work. They leave only if they
    are replaced."""
    asked: frozenset[DeviceId] = frozenset()
    """The GPUs in `leaving` that were only asked to leave. They stay if the job would end without
    them."""
    suspects: frozenset[DeviceId] = frozenset()
    """The GPUs in `leaving` that are there only to sit out a rerun."""
    left_out: tuple[Range, ...] = ()
    """The indices of the global batches that training skips."""
    rollback: str | None = None
    """The reason why the job returns to an earlier state than it has, if any."""
    guests_refused: str = ""
    """The reason why the job has banned reduced-TP guest replicas, if it has."""
    guests_paused: str = ""
    """The reason why the job must not run reduced-TP guest replicas now, if any."""
    fewest_replicas: int = 0
    """The size below which the job has banned all layouts, and `why_not_fewer`."""
    why_not_fewer: str = ""
    keeps_microbatch_group: bool = False
    """Whether it has banned other microbatch groups than the script's."""
    is_resized: bool = False
    """Whether the job's size differs from that of the previous plan. If no rank is vacant, the
    plan's explanation then omits the added or removed ranks, which would read like failures."""
    bad_nodes: tuple[int, ...] = ()
    """The nodes whose hardware failed in earlier jobs, the worst first."""
    damaged_nodes: frozenset[int] = frozenset()
    """The nodes that will have to drain for the repair of a GPU."""

    @property
    def previous(self) -> Plan | None:
        """The latest plan."""
        return self.history[max(self.history)] if self.history else None

    @property
    def avoided(self) -> frozenset[DeviceId]:
        """The GPUs that should get no work: those that are quarantined or due to leave the job."""
        return self.quarantined | self.leaving

    @property
    def admitted(self) -> Mapping[DeviceId, Member]:
        """The workers that may get a rank, because their GPU is not quarantined or due to leave."""
        avoided = self.avoided
        if not avoided:
            return self.workers
        return {device: member for device, member in self.workers.items() if device not in avoided}

    def idle_in(self, plan: Plan) -> list[Member]:
        """Return the `admitted` workers that have no rank in `plan`."""
        return [member for member in self.admitted.values() if member not in plan.members]

    def restrict(self, shape: JobShape) -> JobShape:
        """Return `shape` without the sizes and microbatch groups that the job has banned."""
        if self.keeps_microbatch_group:
            shape = shape.with_megatron(keeps_microbatch_group=True)
        fewest = self.fewest_replicas
        if fewest > shape.megatron.fewest_replicas:
            shape = shape.with_megatron(fewest_replicas=fewest, why_not_fewer=self.why_not_fewer)
        return shape

    def bad_spares(self, ranks: int) -> list[int]:
        """Return the idle bad nodes, the worst first, without which `ranks` workers remain."""
        if not self.bad_nodes:
            return []
        gpus = Counter(device.node for device in self.admitted)
        busy = {member.device.node for member in self.previous.members} if self.previous else ()
        surplus = gpus.total() - ranks
        spares = []
        for node in self.bad_nodes:
            if node not in busy and 0 < gpus[node] <= surplus:
                surplus -= gpus[node]
                spares.append(node)
        return spares

    def damaged_in(self, plan: Plan) -> frozenset[int]:
        """Return the damaged nodes that have ranks in `plan`."""
        if not self.damaged_nodes:
            return frozenset()
        return self.damaged_nodes.intersection(member.device.node for member in plan.members)

    def without_nodes(self, nodes: Set[int]) -> PlannerInput:
        """Return a copy of this planner input that gives these nodes no work."""
        devices = (device for device in self.workers if device.node in nodes)
        return replace(self, leaving=self.leaving.union(devices))

    def with_starting(self, starting: Set[DeviceId]) -> PlannerInput:
        """Return this planner input as it will be once workers are ready on these GPUs."""
        return replace(self, workers={**self.workers, **{gpu: Member(gpu, 0) for gpu in starting}})

    def with_degraded(self) -> PlannerInput:
        """Return a copy of this planner input that allows working GPUs with hardware warnings."""
        return replace(self, leaving=self.leaving - self.degraded, degraded=frozenset())

    def with_asked(self) -> PlannerInput:
        """Return a copy of this planner input that allows the GPUs whose removal can wait.

        Those are the GPUs that were asked to leave the job, and those with hardware warnings.
        """
        staying = self.degraded | self.asked
        return replace(
            self, leaving=self.leaving - staying, degraded=frozenset(), asked=frozenset()
        )

    def avoiding_less(self) -> Iterator[PlannerInput]:
        """Yield copies of this planner input in which more and more of the avoided GPUs are usable.

        The planner avoids GPUs that are quarantined or due to leave the job. It tries these copies
        in order if no plan is possible without such GPUs.
        """
        if self.degraded:
            yield self.with_degraded()
        if self.asked:
            yield self.with_asked()
        if self.quarantined:
            yield replace(self.with_asked(), quarantined=frozenset())
        if self.suspects:
            yield replace(self, leaving=self.leaving - self.suspects)
        if self.leaving:
            yield replace(self, leaving=frozenset())
        if self.quarantined and self.leaving:
            yield replace(self, quarantined=frozenset(), leaving=frozenset())
