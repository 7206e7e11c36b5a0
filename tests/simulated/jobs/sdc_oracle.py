"""What must hold for a job with a faulty GPU, and for a healthy one with spiky data."""

from __future__ import annotations

import math
from collections import Counter

from sdc_scenarios import LONG_RUN

ERRORS = 10
MAX_WASTE = 0.002


class _Oracle:
    counts_avoided_errors = False

    def __init__(self, world):
        self._world = world
        self._clock = world.clock
        self.figures = Counter()

    def trains_on(self, step, run):
        self._clock.check(not run.is_wrong, "the job trains on a wrong result in step %d", step)
        self._clock.check(not math.isnan(run.grad_norm), "the job trains on a NaN in step %d", step)

    def planned(self, plan):
        may_skip = self._world.job.policy and not self._world.job.fault
        self._clock.check(may_skip or not plan.left_out, "the job skips %s", plan.left_out)

    def halts(self, reason):
        self._clock.check(False, "the job halts: %s", reason)

    def removes(self, gpus):
        """The GPUs that are fenced or banned have changed."""

    def trains_undisturbed(self):
        """No rerun or other recovery is under way."""

    def completed(self):
        """The job has run its last step."""


class FaultyOracle(_Oracle):
    """The job never halts, skips a batch or trains on a wrong result, and mostly finds the GPU.

    An error is a run of a step in which the GPU is wrong, so reruns count too. A GPU that has gone
    makes no tenth error, so those that it would have made in its old place count as well. Once the
    job has dealt with the tenth in one window, it must train without the GPU, and have removed none
    outside its replica, then or at its end. Otherwise `miss` says why not. Replicas that share
    experts count as one.
    """

    def __init__(self, world):
        super().__init__(world)
        self._errors = []
        self._real_errors = []
        self._has_ten = False
        self._is_judged = False
        self._replica = set()
        self.miss = None

    @property
    def counts_avoided_errors(self):
        return not self._has_ten and self._has_gone

    @property
    def _has_gone(self):
        world = self._world
        is_avoided = world.hosts[world.faulty.node] in world.bad_hosts
        is_removed = world.name_of(world.faulty) in world.removed
        return world.ranks.faulty is None and (is_avoided or is_removed)

    def gpu_fails(self, step):
        world, ranks, now = self._world, self._world.ranks, self._clock.now
        if ranks.faulty:
            self._clock.log("%s fails in step %d", world.faulty, step)
            group = next(it for it in ranks.groups if ranks.faulty.replica in it)
            members = (member for replica in group for _, member in ranks.plan.rows[replica])
            self._replica.update(world.name_of(member.device) for member in members)
            if self._has_ten:
                self._judge("the faulty GPU makes an eleventh error")
            self._real_errors.append(now)
        self._errors.append(now)
        self._has_ten |= self._end_with_ten(self._errors)
        self.figures["ten real errors"] |= self._end_with_ten(self._real_errors)

    def _end_with_ten(self, times):
        window = self._world.config.rerun.transient_window_seconds
        return len(times) >= ERRORS and times[-1] - times[-ERRORS] < window

    def completed(self):
        others = sorted(self._world.removed - self._replica)
        if others and self.figures["gone"]:
            self.miss = self._clock.violation(f"GPUs outside its replica stay removed: {others}")
            for figure in "gone", "alone", "gone with peers", "alone with peers":
                del self.figures[figure]

    def removes(self, gpus):
        # Unlike a ban, a fence lasts.
        others = self._world.fenced - self._replica
        self._clock.check(not others, "GPUs outside its replica are fenced: %s", sorted(others))

    def trains_undisturbed(self):
        if not self._has_ten or self._is_judged:
            return
        if not self._has_gone:
            self._judge("the faulty GPU has not gone after ten errors")
        elif others := self._world.removed - self._replica:
            self._judge(f"GPUs outside its replica stay removed: {sorted(others)}")
        else:
            self._judge("")

    def _judge(self, miss):
        if self._is_judged:
            return
        self._is_judged = True
        world = self._world
        self.figures["ten errors"] = 1
        if miss:
            self.miss = self._clock.violation(miss)
            return
        self.figures["gone"] = 1
        is_alone = world.removed <= {world.name_of(world.faulty)}
        self.figures["alone"] = int(is_alone)
        if len(self._replica) > 1:
            self.figures["gone with peers"] = 1
            self.figures["alone with peers"] = int(is_alone)


class HealthyOracle(_Oracle):
    """No GPU is fenced or banned, no spike ends the job, and a long run wastes little on reruns.

    `waste` is the share of its time that a long run has spent on anything but its starts and steps.
    """

    waste = 0.0

    def removes(self, gpus):
        self._clock.check(not gpus, "healthy GPUs are removed: %s", sorted(gpus))

    def halts(self, reason):
        if self._world.job.policy != "rollback" or "rerun.max_rollbacks" not in reason:
            super().halts(reason)
        self.figures["too many rollbacks"] = 1

    def completed(self):
        job = self._world.job
        needed = job.steps * job.step_seconds + self._world.allocations * job.start_seconds
        if job.policy is None and needed >= LONG_RUN:
            self.figures["long runs"] = 1
            self.waste = 1 - needed / self._clock.now
            percent = 100 * self.waste
            self._clock.check(self.waste <= MAX_WASTE, "reruns cost %.2f %% of the run", percent)
