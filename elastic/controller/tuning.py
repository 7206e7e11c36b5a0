"""Generations that make a reduced job faster with the workers that it has. Pure.

A recovery is as quick as it can be. Afterwards there is time to gather the damage of several
replicas (`elastic.planning.consolidation`), and to measure how fast reduced replicas really are
(`elastic.planning.pace`). Either generation begins after the step in flight.
"""

from __future__ import annotations

from everstep.elastic.controller.events import Effect
from everstep.elastic.controller.generations import Job
from everstep.elastic.planning.batch_split import split_batch
from everstep.elastic.planning.job_shape import SplitBatchBy
from everstep.elastic.planning.pace import calibrated
from everstep.elastic.planning.planner import gain_of_consolidation
from everstep.elastic.planning.throughput import throughput_model
from everstep.elastic.protocol.journal.recovery import CalibratedEntry

MEASURED_STEPS, MEASURED_SECONDS = 20, 60.0
"""A generation has run for both before its paces are believed."""


class Tuning:
    """What was considered for `job` already."""

    def __init__(self, job: Job) -> None:
        self._job = job
        self._gain: tuple[object, float] = None, 0.0
        self._gathered: object = None
        self._calibrated = 0

    def gather(self, now: float) -> list[Effect]:
        """Announce a generation that gathers the damage, if that gains more than it costs.

        It costs as much as the last change of generation did, and a step. It gains until the job
        ends or the next failure is expected, which may undo it.
        """
        job, plan = self._job, self._job.plan
        if plan is None or plan.snapshots or job.ending or plan.stages == 1 or plan.throughput == 1:
            return []
        if self._gain[0] != (known := (job.generation, job.members.changes)):
            situation = job.situation(now).with_degraded()
            self._gain = known, gain_of_consolidation(job.shape, situation, plan)
        gain, step = self._gain[1], job.saves.step_seconds
        left = (job.shape.steps - 1 - job.step_in_flight()) * step
        if gain * min(left, job.saves.between_failures(now)) <= job.change_seconds + step:
            return []
        # Once for these workers in these places, so that no plan that does not gather is repeated.
        if self._gathered == (tried := (job.members.changes, plan.placement)):
            return []
        self._gathered = tried
        cause = f"the job is {gain:.1%} faster with its damage gathered"
        return job.announce(cause, False, now, gathers=True)

    def calibrate(self, now: float) -> list[Effect]:
        """Learn the paces of the newest plan, once; announce if other shares gain enough. They also
        may where the plan was made during a ramp, in which batches are exact."""
        job, plan = self._job, self._job.plan
        if (
            plan is None
            or self._calibrated == plan.generation
            or job.shape.split_batch_by is not SplitBatchBy.DEGREE
            or job.slow.slowness  # it is not the degree that makes such a replica slow
            or job.shape.ep_groups  # their replicas wait for each other
            or job.ending
            or job.step_in_flight() <= max(plan.resume_step, job.shape.ramp[0]) + MEASURED_STEPS
            or job.step_in_flight() >= job.shape.steps - 1
            or now < job.running_since + MEASURED_SECONDS
        ):
            return []
        self._calibrated, before = plan.generation, job.shape
        speeds = (job.speeds.by_replica.get(replica) for replica in plan.rows)
        measured = [(each.layout.degree, each.seconds_per_sample) for each in speeds if each]
        job.shape = shape = calibrated(before, measured)
        model = throughput_model(shape, {})
        kept = model.planned(plan.layout, plan.batch_split)
        gain = model.planned(plan.layout, split_batch(shape, plan.layout, {})) / kept - 1
        factors = {f"TP{degree}": round(factor, 3) for degree, factor in shape.calibration}
        effects: list[Effect] = (
            []
            if shape is before
            else [
                CalibratedEntry(
                    generation=plan.generation, paces=factors, throughput=round(kept, 4)
                )
            ]
        )
        if gain * shape.replicas > max(shape.rules.least_gain, 1e-6):
            effects += job.announce(f"as measured, other shares gain {gain:.1%}", False, now)
        return effects
