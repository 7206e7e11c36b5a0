"""Each replica's time per sample, measured from the step reports of all ranks. Pure.

A replica is as slow as its slowest rank, so a step counts once all its ranks have reported it. The
first step of a recovery generation does not count, because buffers are new and caches are cold.
Earlier steps do not count either, because another generation computed them. Later steps enter an
exponential moving average, which restarts when the replica's layout changes. Until the first new
measurement, the planner scales the old value by the work of the new layout. Replicas in an EP group
wait for each other, so they are not measured.
"""

from __future__ import annotations

from collections.abc import Mapping

from everstep.elastic.planning.replica_speed import ReplicaSpeed
from everstep.elastic.protocol.frozen_plan import OwnLoopPlan
from everstep.elastic.protocol.messages import StepDone
from everstep.elastic.protocol.topology import Member
from everstep.ntp.layout.geometry import ReplicaLayout
from everstep.trainer.own_loop.planning.pipeline_pace import NO_PIPELINE, Pipeline

NEWEST_WEIGHT = 0.2
"""The weight of the newest step in the moving average of a replica's speed. The last ten steps
dominate that average."""


class ReplicaSpeeds:
    """The measured speeds of the replicas, updated from step reports.

    `by_replica` has the current speed of each measured replica. `plans` has the run's plans by
    generation, and may grow.
    """

    def __init__(self, plans: Mapping[int, OwnLoopPlan], pipeline: Pipeline = NO_PIPELINE) -> None:
        self._plans = plans
        self._pipeline = pipeline
        self._seconds: dict[int, dict[tuple[int, int], dict[Member, float]]] = {}
        self._batches: tuple[int, Mapping[int, tuple[ReplicaLayout, int]]] = (0, {})
        self.by_replica: dict[int, ReplicaSpeed] = {}

    def add_measurement(self, report: StepDone) -> None:
        """Add one rank's report of a step to the speed measurement of its replica."""
        plan = self._plans.get(report.generation)
        if plan is None or report.step <= plan.resume_step:
            return
        share = self._batches_of(plan).get(report.replica)
        if share is None or plan.ep_groups:
            return
        layout, samples = share
        steps = self._seconds.setdefault(report.replica, {})
        attempt = (report.generation, report.step)
        seconds = steps.setdefault(attempt, {})
        seconds[report.member] = report.compute_seconds
        if len(seconds) < layout.degree * plan.stages_of(layout.replica):
            return
        # Missing reports of earlier steps are unlikely to arrive, because their ranks are gone.
        self._seconds[report.replica] = {key: steps[key] for key in steps if key > attempt}
        self._average(report.replica, max(seconds.values()) / self._pipeline.span(samples), layout)

    def _batches_of(self, plan: OwnLoopPlan) -> Mapping[int, tuple[ReplicaLayout, int]]:
        """Return each replica's layout and local batch size.

        The result is cached, because thousands of reports arrive, mostly from one generation.
        """
        if self._batches[0] != plan.generation:
            pairs = zip(plan.layout.replicas, plan.batch_split, strict=True)
            self._batches = plan.generation, {r.replica: (r, n) for r, n in pairs}
        return self._batches[1]

    def _average(self, replica: int, newest: float, layout: ReplicaLayout) -> None:
        known = self.by_replica.get(replica)
        if known is not None and known.layout == layout:
            newest = NEWEST_WEIGHT * newest + (1 - NEWEST_WEIGHT) * known.seconds_per_sample
        if newest > 0:
            self.by_replica[replica] = ReplicaSpeed(newest, layout)
