"""The questions that the controller asks the planner of either training loop. Pure.

`megatron.planner` and the frozen loop implement `Planner`. Making a plan is not part of the
interface, because its inputs differ: one loop restarts from snapshots, and the other reshards.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Hashable, Mapping, Sequence
from operator import itemgetter
from typing import Generic, NamedTuple

from msgspec.structs import replace

from everstep.elastic.planning.explain import few
from everstep.elastic.planning.job_shape import JobShape
from everstep.elastic.planning.placement import Choice, Row, layout_of
from everstep.elastic.planning.situation import PlannerInput
from everstep.elastic.protocol.plan import NoPlan, Plan, PlanT
from everstep.elastic.protocol.topology import Member, RankPlacement
from everstep.health.events import DeviceId
from everstep.ntp.layout.geometry import ParallelLayout
from everstep.ntp.layout.groups import Coordinate

Slowness = Mapping[DeviceId, float]
"""The slowdown factor of each slow GPU."""


class SizeRules(NamedTuple):
    """What decides the numbers of replicas that a job can use."""

    fewest: int
    together: int
    """The number of replicas by which the job shrinks and grows at a time."""
    context: int
    """The number of replicas that compute the same samples."""
    batch_pieces: int
    """The number of indivisible pieces in the global batch."""


class Planner(ABC, Generic[PlanT]):
    """Predicts what a new plan would do for a job of this `shape`.

    `present` is always the running plan. Predictions about it need no reports from its workers, so
    they can be made while the job trains.
    """

    def __init__(self, shape: JobShape) -> None:
        self.shape = shape

    # What each loop implements.

    @property
    @abstractmethod
    def size_rules(self) -> SizeRules:
        """The constraints on the job's number of replicas."""

    @abstractmethod
    def memory_problem(self, replicas: int) -> str:
        """Explain why the job would exceed GPU memory if scaled to `replicas`, or return ""."""

    @abstractmethod
    def roles(self, plan: PlanT) -> Sequence[Hashable]:
        """Label the replicas so that those with equal work, TP layout aside, get equal labels."""

    @abstractmethod
    def sample_time(
        self,
        layout: ParallelLayout,
        rows: Mapping[int, Row],
        slowness: Slowness,
        shares: Sequence[int] = (),
    ) -> float:
        """Estimate the job's time per sample, in a unit that serves only for comparisons.

        `shares` has the replicas' local batch sizes. If it is empty, the best split is assumed.
        """

    @abstractmethod
    def _choose_now(
        self,
        situation: PlannerInput,
        present: PlanT,
        idle: Sequence[Member],
        leaving: Sequence[RankPlacement],
    ) -> Choice | NoPlan:
        """Choose each worker's rank as if the `leaving` ones left, and `idle` ones could join."""

    @abstractmethod
    def _choose_growth(
        self, situation: PlannerInput, present: PlanT, idle: Sequence[Member]
    ) -> Choice | NoPlan:
        """Choose ranks with the `idle` workers, unless the change costs more than it gains."""

    @abstractmethod
    def _has_one_copy(self, plan: PlanT) -> bool:
        """Return whether `plan` leaves one copy of the state in a job that normally has several."""

    def needs_spares(self, preferred: Mapping[Coordinate, DeviceId]) -> bool:
        """Return whether the whole job needs more than the `preferred` GPUs, even if all work."""
        return False

    # What follows from that.

    def plan_with_best(
        self,
        situation: PlannerInput,
        make: Callable[[JobShape, PlannerInput], PlanT | NoPlan],
    ) -> PlanT | NoPlan:
        """Make a plan with `make`, avoiding GPUs that are quarantined or about to leave the job.

        Such GPUs are used if there is no plan without them. If no plan is possible at all, the
        result explains why the job cannot continue even with all GPUs.
        """
        if full := self._plan_without_bad_nodes(situation, make):
            return full
        shape = self.shape
        wanted = make(shape, situation)
        if (
            isinstance(wanted, Plan)
            and situation.degraded
            and len(wanted.placement) < shape.workers
        ):
            larger = make(shape, situation.with_degraded())
            if isinstance(larger, Plan) and len(larger.placement) > len(wanted.placement):
                return _with_avoided(larger, situation, "there would be fewer workers")
        if isinstance(wanted, Plan):
            if self._has_one_copy(wanted) and situation.quarantined:
                plan = make(shape, situation.without_quarantine())
                if isinstance(plan, Plan) and not self._has_one_copy(plan):
                    return _with_avoided(
                        plan, situation, "there would be only one copy of the state"
                    )
            return wanted
        plan = wanted
        for second_best in situation.avoiding_less():
            plan = make(shape, second_best)
            if isinstance(plan, Plan):
                return _with_avoided(plan, situation, wanted.reason)
        return plan

    def _plan_without_bad_nodes(
        self, situation: PlannerInput, make: Callable[[JobShape, PlannerInput], PlanT | NoPlan]
    ) -> PlanT | None:
        """Return a plan with all of the job's ranks that keeps bad nodes as spares, if any."""
        nodes = situation.bad_spares(self.shape.workers)
        while nodes:
            plan = make(self.shape, situation.without_nodes(set(nodes)))
            if isinstance(plan, Plan) and len(plan.placement) == self.shape.workers:
                names = ", ".join(few(f"node{node}" for node in nodes))
                why = f"nodes that failed in earlier jobs are spares ({names})"
                return replace(plan, reason=f"{plan.reason}; {why}")
            # The other GPUs do not form whole groups. A recovery has time for only a few tries.
            nodes = nodes[: len(nodes) // 2]
        return None

    def newcomers(self, situation: PlannerInput, present: PlanT) -> tuple[Member, ...]:
        """Return the idle workers that a new plan would use, if such a plan pays off."""
        if len(present.placement) == self.shape.workers:
            return ()
        if self._has_one_copy(present) and situation.quarantined:
            copies, found = self._placed_newcomers(situation.without_quarantine(), present)
            if copies > 1:
                return found
        found = self._placed_newcomers(situation, present)[1]
        if found or not situation.degraded:
            return found
        return self._placed_newcomers(situation.with_degraded(), present)[1]

    def _placed_newcomers(
        self, situation: PlannerInput, present: PlanT
    ) -> tuple[int, tuple[Member, ...]]:
        """Try adding the idle workers to the running job, without changing the job.

        Returns the resulting number of copies of the model, and the workers that would get a rank.
        """
        idle = idle_workers(situation, present)
        if not idle:
            return 0, ()
        choice = self._choose_growth(situation, present, idle)
        if isinstance(choice, NoPlan):
            return 0, ()
        rows = choice.placement.rows
        placed = {member for row in rows.values() for _, member in row}
        return self.shape.copies_in(rows), tuple(sorted(placed.intersection(idle)))

    def still_needed(self, situation: PlannerInput, present: PlanT) -> str | None:
        """Explain why the job cannot run without the GPUs that are leaving, or return None."""
        leaving = _leaving(situation, present)
        choice = self._choose_now(situation, present, idle_workers(situation, present), leaving)
        return choice.reason if isinstance(choice, NoPlan) else None

    def can_replace(self, situation: PlannerInput, present: PlanT) -> bool:
        """Return whether idle workers can replace all the GPUs that are due to leave the job."""
        leaving = _leaving(situation, present)
        idle = idle_workers(situation, present)
        if len(idle) < len(leaving):
            return False
        choice = self._choose_now(situation, present, idle, leaving)
        placed = 0 if isinstance(choice, NoPlan) else sum(map(len, choice.placement.rows.values()))
        return placed >= len(present.placement)

    def layout_now(
        self, situation: PlannerInput, present: PlanT
    ) -> tuple[ParallelLayout, Mapping[int, Row]] | None:
        """Return the layout and workers that a new plan would have without the departing GPUs.

        Returns None if no such plan is possible.
        """
        leaving = _leaving(situation, present)
        choice = self._choose_now(situation, present, idle_workers(situation, present), leaving)
        if isinstance(choice, NoPlan):
            return None
        return layout_of(self.shape, present.layout, choice.placement), choice.placement.rows


def idle_workers(situation: PlannerInput, present: Plan) -> list[Member]:
    """Return the usable workers that have no rank in the `present` plan."""
    placed = set(map(itemgetter(1), present.placement))
    return [member for member in situation.admitted.values() if member not in placed]


def _leaving(situation: PlannerInput, present: Plan) -> list[RankPlacement]:
    return [entry for entry in present.placement if entry.member.device in situation.leaving]


def _with_avoided(plan: PlanT, situation: PlannerInput, otherwise: str) -> PlanT:
    """Add to the explanation of `plan` why it uses GPUs that are quarantined or due to leave."""
    placed = {member.device for _, member in plan.placement}
    names = ", ".join(few(map(str, sorted(placed & situation.avoided))))
    why = f"suspect, quarantined or leaving GPUs are used ({names}), because otherwise {otherwise}"
    return replace(plan, reason=f"{plan.reason}; {why}")
