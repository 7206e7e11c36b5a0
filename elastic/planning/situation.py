"""The planner's input: the available workers, and the state that the survivors hold. Pure.

A `PlannerInput` is the input of `trainer.own_loop.planning.planner`. Its `Answers` are the reports
that the survivors sent when they stopped. In a healthy job, the reports differ only in the worker's
position, so they are grouped by content as they arrive. A query about all workers then inspects one
answer per group, and takes no longer in a larger job.

The planner avoids these kinds of GPUs:

- A *quarantined* GPU has recently failed too often. It gets no work, whatever process runs on it,
  unless there would be no plan or only one copy of the state without it.
- A *leaving* GPU is about to be given up. Its worker hands over its state and gets no position,
  unless there would be no plan without it.
- A *degraded* GPU still works, but its hardware reports trouble. It leaves only if another GPU
  takes its position.
- An *asked* GPU leaves at the request of someone who can wait. It stays if the job would end
  otherwise, and it is kept before any quarantined or other leaving GPU.
- The GPUs of a *bad* node, which failed in an earlier job, stay spares while that costs no rank.
- On Megatron's loop, the healthy GPUs of a *damaged* node stay spares while that costs no speed.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Set
from dataclasses import dataclass, field, fields, replace
from operator import attrgetter

from everstep.elastic.checkpoint.manifest import CheckpointId
from everstep.elastic.planning.replica_speed import ReplicaSpeed
from everstep.elastic.protocol.messages import Quiesced
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.protocol.session import StepProgress
from everstep.elastic.protocol.topology import Member
from everstep.health.events import DeviceId
from everstep.ntp.layout.groups import Coordinate
from everstep.ntp.layout.ranges import Range

_HELD = attrgetter(*(entry.name for entry in fields(StepProgress) if entry.name != "slot"))


@dataclass(frozen=True, slots=True)
class PlannerInput:
    """Everything that the planner knows about the job's current condition."""

    generation: int
    workers: Mapping[DeviceId, Member]
    """The ready worker processes, by device."""
    answers: Answers
    """The progress reports that the surviving workers sent when they were told to stop."""
    history: Mapping[int, Plan]
    """The plans of this run, by generation number."""
    rendezvous: str
    preferred: Mapping[Coordinate, DeviceId]
    """The preferred device of each position (replica, pipeline stage, TP rank)."""
    replica_speeds: Mapping[int, ReplicaSpeed] = field(default_factory=dict)
    """The speeds of the replicas that have been measured."""
    quarantined: frozenset[DeviceId] = frozenset()
    """The GPUs that get no work after repeated failures, unless no plan is possible without them.
    """
    leaving: frozenset[DeviceId] = frozenset()
    """The GPUs that only hand over their shards, unless no plan is possible without them."""
    degraded: frozenset[DeviceId] = frozenset()
    """The GPUs in `leaving` that report hardware trouble but still work. They leave only if they
    are replaced."""
    asked: frozenset[DeviceId] = frozenset()
    """The GPUs in `leaving` that were only asked to leave. They stay if the job would end without
    them."""
    checkpoint: CheckpointId | None = None
    """The checkpoint that the job can roll back to."""
    left_out: tuple[Range, ...] = ()
    """The indices of the global batches that training skips."""
    rollback: str | None = None
    """The reason to roll back to `checkpoint` regardless of the workers' state, if any."""
    silent: Set[Member] | None = None
    """The workers of the latest plan that have not answered the order to stop. With None, they are
    derived from the other fields."""
    idle: Collection[Member] | None = None
    """The workers that did not have to answer the order to stop. With None, they are derived from
    the other fields."""
    checkpoint_sample: int | None = None
    """The index of the first sample after the checkpoint (`OwnLoopPlan.first_sample`)."""
    consolidates: bool = False
    """Whether the workers were stopped in order to consolidate failed GPUs into fewer replicas."""
    guests_refused: str = ""
    """The reason why a job on Megatron's loop has banned reduced-TP guest replicas, if it has."""
    guests_paused: str = ""
    """The reason why a job on Megatron's loop must not run reduced-TP guest replicas at the moment,
    if any."""
    fewest_replicas: int = 0
    """The size below which a job on Megatron's loop has banned all layouts, and `why_not_fewer`."""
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

    def without_quarantine(self) -> PlannerInput:
        """Return a copy of this planner input that allows the use of quarantined GPUs."""
        return replace(self, quarantined=frozenset())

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
            yield self.with_asked().without_quarantine()
        if self.leaving:
            yield replace(self, leaving=frozenset())
        if self.quarantined and self.leaving:
            yield replace(self, quarantined=frozenset(), leaving=frozenset())


class Answers:
    """The reports that the surviving workers sent when they stopped, added one at a time.

    `by_member` has each worker's report. `committed` has the last committed step of each worker
    that holds state. `last_at` is the time at which the last worker stopped, on the job's clock.
    """

    def __init__(self, answers: Iterable[Quiesced] = ()) -> None:
        self.by_member: dict[Member, Quiesced] = {}
        self.committed: dict[Member, int] = {}
        self.last_at = 0.0
        self._groups: dict[object, list[Quiesced]] = {}
        for answer in answers:
            self.add_answer(answer)

    def add_answer(self, answer: Quiesced, member: Member | None = None) -> None:
        """Add the report that a worker sent when it stopped, unless it already sent one.

        `member` must be the worker that the report names.
        """
        member = member or answer.member
        if member in self.by_member:
            return
        self.by_member[member] = answer
        self.last_at = max(self.last_at, answer.at)
        held = None
        if answer.step_progress is not None:
            held = _HELD(answer.step_progress)
            self.committed[member] = answer.step_progress.committed
        content = (held, answer.replica_groups_intact)
        self._groups.setdefault(content, []).append(answer)

    @property
    def groups(self) -> Collection[list[Quiesced]]:
        """The stopped workers' reports, grouped by content (ignoring sender, TP rank and time)."""
        return self._groups.values()
