"""How long each replica takes for a sample, measured from the step reports of all ranks.

Pure. A replica is as slow as its slowest slot, so a step counts once all its slots reported it. The
first step of a generation does not count, as buffers are new and caches cold, nor does one before
it, which was computed in another. Later ones enter an exponential moving average, which starts anew
when the replica's layout changes; until then the figure of the old layout stands, and the planner
scales it by the work of the new one. The replicas of a team wait for each other, and have no
figure; nor have those of Megatron's own loop.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from everstep.elastic.planning.pace import NO_PIPELINE, Pipeline
from everstep.elastic.protocol.messages import StepDone
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.protocol.topology import Member
from everstep.ntp.layout.geometry import ReplicaLayout

NEWEST_WEIGHT = 0.2
"""Weight of a new step in the average: after ten steps it is mostly about these."""


@dataclass(frozen=True, slots=True)
class ReplicaSpeed:
    """The pace of a replica (`elastic.planning.pace`), measured while it had `layout`."""

    seconds_per_sample: float
    layout: ReplicaLayout


class ReplicaSpeeds:
    """Collects reports; `by_replica` has the present figure of each replica that has one.

    `plans` are those of the run by generation, and may grow.
    """

    def __init__(self, plans: Mapping[int, Plan], pipeline: Pipeline = NO_PIPELINE) -> None:
        self._plans, self._pipeline = plans, pipeline
        self._seconds: dict[int, dict[tuple[int, int], dict[Member, float]]] = {}
        self._shares: tuple[int, Mapping[int, tuple[ReplicaLayout, int]]] = (0, {})
        self.by_replica: dict[int, ReplicaSpeed] = {}

    def add_measurement(self, report: StepDone) -> None:
        """Add the report of one rank."""
        plan = self._plans.get(report.generation)
        if plan is None or report.step <= plan.resume_step:
            return
        share = self._shares_of(plan).get(report.replica)
        if share is None or plan.ep_groups or plan.snapshots:
            return
        layout, samples = share
        steps = self._seconds.setdefault(report.replica, {})
        attempt = (report.generation, report.step)
        seconds = steps.setdefault(attempt, {})
        seconds[report.member] = report.compute_seconds
        if len(seconds) < layout.degree * plan.stages:
            return
        # Reports that an earlier step still lacks will hardly come: a rank of it is gone.
        self._seconds[report.replica] = {key: steps[key] for key in steps if key > attempt}
        self._average(report.replica, max(seconds.values()) / self._pipeline.span(samples), layout)

    def _shares_of(self, plan: Plan) -> Mapping[int, tuple[ReplicaLayout, int]]:
        """By replica; cached, as reports come by the thousand, and mostly of one generation."""
        if self._shares[0] != plan.generation:
            pairs = zip(plan.layout.replicas, plan.batch_split, strict=True)
            self._shares = plan.generation, {r.replica: (r, n) for r, n in pairs}
        return self._shares[1]

    def _average(self, replica: int, newest: float, layout: ReplicaLayout) -> None:
        known = self.by_replica.get(replica)
        if known is not None and known.layout == layout:
            newest = NEWEST_WEIGHT * newest + (1 - NEWEST_WEIGHT) * known.seconds_per_sample
        if newest > 0:
            self.by_replica[replica] = ReplicaSpeed(newest, layout)
