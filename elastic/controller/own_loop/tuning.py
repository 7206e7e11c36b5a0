"""Speeds up a job that has lost GPUs by rearranging its remaining workers. This module is pure.

A recovery aims only to resume training quickly. Afterward there is time to reassign GPUs so that
the failures affect fewer replicas (`elastic.planning.own_loop.consolidation`), and to rebalance the
batch by the measured speed of reduced-TP replicas (`elastic.planning.pace`). Either change begins
after the current step.
"""

from __future__ import annotations

from everstep.elastic.controller.events import Effect
from everstep.elastic.controller.generations import Job
from everstep.elastic.planning.job_shape import SplitBatchBy
from everstep.elastic.planning.own_loop.batch_split import split_batch
from everstep.elastic.planning.own_loop.planner import gain_of_consolidation
from everstep.elastic.planning.own_loop.throughput import throughput_model
from everstep.elastic.planning.pace import calibrated
from everstep.elastic.protocol.journal.recovery import CalibratedEntry

MEASURED_STEPS, MEASURED_SECONDS = 20, 60.0
"""The steps and the seconds that a plan must run before its measured speeds are trusted."""


class Tuning:
    """The logic that speeds up `job` after failures, by regrouping GPUs or rebalancing the batch.

    It remembers which changes it has already considered.
    """

    def __init__(self, job: Job) -> None:
        self._job = job
        self._gain: tuple[object, float] = None, 0.0
        self._consolidated: object = None
        self._calibrated = 0

    def consolidate(self, now: float) -> list[Effect]:
        """Reassign GPUs so that fewer replicas lack a GPU, if the speedup outweighs the cost.

        The cost is estimated as the duration of the last reconfiguration plus one step. The speedup
        is assumed to last until the job ends or until the next expected failure, which may undo it.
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
        # Tried once for each placement, so that a plan that does not consolidate is not repeated.
        if self._consolidated == (tried := (job.members.changes, plan.placement)):
            return []
        self._consolidated = tried
        cause = f"the job is {gain:.1%} faster with its failures consolidated"
        return job.announce(cause, False, now, consolidates=True)

    def calibrate(self, now: float) -> list[Effect]:
        """Measure the replicas' speeds, and rebalance the global batch among them if that pays off.

        This is done once after each reconfiguration. Rebalancing may also help if the batch was
        divided during a batch size ramp, when a slow replica's samples cannot be deferred to a
        later step.
        """
        job, plan = self._job, self._job.plan
        if (
            plan is None
            or self._calibrated == plan.generation
            or job.shape.split_batch_by is not SplitBatchBy.DEGREE
            or job.slow.slowness  # a straggler would distort the speed of its TP degree
            or job.shape.ep_groups  # the replicas of an EP group wait for each other
            or job.ending
            or job.step_in_flight() <= max(plan.resume_step, job.shape.ramp[0]) + MEASURED_STEPS
            or job.step_in_flight() >= job.shape.steps - 1
            or now < job.running_since + MEASURED_SECONDS
        ):
            return []
        self._calibrated, before = plan.generation, job.shape
        speeds = (job.speeds.by_replica.get(replica) for replica in plan.rows)
        measured = [(speed.layout.degree, speed.seconds_per_sample) for speed in speeds if speed]
        job.shape = shape = calibrated(before, measured)
        model = throughput_model(shape, {})
        kept = model.planned(plan.layout, plan.batch_split)
        gain = model.planned(plan.layout, split_batch(shape, plan.layout, {})) / kept - 1
        factors = {f"TP{degree}": round(factor, 3) for degree, factor in shape.calibration}
        effects: list[Effect] = (
            []
            if shape.calibration == before.calibration
            else [
                CalibratedEntry(
                    generation=plan.generation, paces=factors, throughput=round(kept, 4)
                )
            ]
        )
        if gain * shape.replicas > max(shape.rules.least_gain, 1e-6):
            cause = f"at the measured speeds, rebalancing the batch gains {gain:.1%}"
            effects += job.announce(cause, False, now)
        return effects
