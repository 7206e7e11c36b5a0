"""What must hold for a job with a faulty GPU, and for a healthy one."""

from __future__ import annotations

import math
from collections import Counter

from sdc_scenarios import LONG_RUN

from everstep.elastic.protocol.journal.training import (
    ErrorsKeptEntry,
    GpuProvenEntry,
    RollbackEntry,
)

STEPS_TO_REMOVE = 20
"""The steps that a GPU may still train after its second proof."""
PROOFS_TO_STOP = 6
"""The proofs from which that also holds for a GPU that the job needs."""
MOST_ERRORS = 300
MOST_PLANS = 40
"""A job that has not found its faulty GPU after so many errors or plans is not played further."""
MAX_WASTE = 0.0011
GROSS = 1000
"""A gradient norm that no spike of the data in a job with a faulty GPU reaches."""


class _Oracle:
    is_over = False

    def __init__(self, world):
        self._world = world
        self._clock = world.clock
        self.figures = Counter()

    def trains_on(self, step, run):
        self._clock.check(not math.isnan(run.grad_norm), "the job trains on a NaN in step %d", step)
        self.passes(1)

    def planned(self, plan):
        may_skip = self._world.job.policy and not self._world.job.fault
        self._clock.check(may_skip or not plan.left_out, "the job skips %s", plan.left_out)
        self.figures["plans"] += 1

    def halts(self, reason):
        self._clock.check(False, "the job halts: %s", reason)

    def passes(self, count):
        """The ranks have trained so many steps."""

    def replaces(self, step, run):
        """A redo replaces the first run of a step."""
        is_finite = math.isfinite(sum(run.losses.values()) + sum(run.norms.values()))
        self._clock.check(not is_finite, "step %d is replaced without a proof", step)

    def hears_of_proof(self, step):
        """A rank has sent one more proof."""

    def hears_of(self, anomaly):
        """A rank has reported an anomaly."""

    def commits(self, step):
        """A step that the ranks have run is committed."""

    def loads(self, plan, state):
        """The ranks of a plan begin with this state."""


class FaultyOracle(_Oracle):
    """A GPU with two proofs goes for good, and no error halts the job or has a batch skipped.

    Only a NaN that repeats may cost other GPUs too, and only those of the same replica are fenced.
    Replicas that share experts count as one. An infinity that replays expose is never trained on,
    and a finite result is replaced only on proof, and else reported.

    The job returns once to before the first proof of a GPU that it has removed, or says that it
    cannot.
    """

    def __init__(self, world):
        super().__init__(world)
        self._replica = set()
        self._proof_at = -math.inf
        self._is_proven = False
        self._steps_since = 0
        self._proofs = []
        self._unreported = set()
        """The steps of this plan with a finite error that replays have exposed."""
        self._settled = None
        self._undone = 0, math.inf
        """The last generation with the faulty GPU, and the step to which the job has returned."""

    @property
    def is_over(self):
        is_lost = self.figures["errors"] >= MOST_ERRORS or self.figures["plans"] >= MOST_PLANS
        return is_lost and not self._is_proven

    def gpu_fails(self, step):
        world, ranks = self._world, self._world.ranks
        self._clock.log("%s fails in step %d", world.faulty, step)
        group = next(it for it in ranks.groups if ranks.faulty.replica in it)
        members = (member for replica in group for _, member in ranks.plan.rows[replica])
        self._replica.update(world.name_of(member.device) for member in members)
        self.figures["errors"] += 1

    def loads(self, plan, state):
        world, check = self._world, self._clock.check
        self._unreported.clear()
        generation, step = self._undone
        check(state.weights > generation or state.step <= step, "an abandoned state is loaded")
        returns = [it for it in world.journal.of(RollbackEntry) if not it.skipped]
        check(len(returns) <= 1, "the job returns again")
        proven = next((it for it in world.journal.of(GpuProvenEntry) if not it.stays), None)
        # An allocation's first plan is the launcher's choice.
        if proven is None or self._settled or not plan.megatron.is_recovery:
            return
        self._settled = proven
        window = world.config.rerun.transient_window_seconds
        first = min(step for at, step in self._proofs if at > proven.found_at - window)
        if not any(step <= first for step in world.kept_steps):
            check(world.journal.of(ErrorsKeptEntry), "errors stay in the weights unannounced")
            self.figures["errors kept"] = 1
            return
        check(state.step <= first, "the errors since step %d stay in the weights", first)
        saved = max((step for step in world.checkpoints if step <= first), default=0)
        check(state.step >= saved, "the job returns to step %d, not to %d", state.step, saved)
        self._undone = proven.generation, state.step
        self.figures["returned"] = len(returns)

    def hears_of_proof(self, step):
        self._proofs.append((self._clock.now, step))
        window = self._world.config.rerun.transient_window_seconds
        # The first of the two must still count when the trial ends.
        self._is_proven |= self._clock.now - self._proof_at < 0.9 * window
        self._proof_at = self._clock.now

    def passes(self, count):
        if self._is_proven and self._world.ranks.faulty:
            self._steps_since += count
            self._clock.check(self._steps_since <= STEPS_TO_REMOVE, "a proven GPU trains on")

    def trains_on(self, step, run):
        super().trains_on(step, run)
        if run.is_wrong and run.grad_norm >= GROSS:
            is_exposed = run.is_outvoted and math.isinf(run.grad_norm)
            self._clock.check(not is_exposed, "an exposed error in step %d is kept", step)
            if run.is_outvoted:
                self._unreported.add(step)
            self.figures["gross errors kept"] += 1

    def hears_of(self, anomaly):
        if anomaly.step in self._unreported:
            self._unreported.remove(anomaly.step)
            self._clock.check(not anomaly.suspects, "a GPU is named without a proof")

    def commits(self, step):
        self._clock.check(
            step not in self._unreported, "the error in step %d is kept silently", step
        )

    def removes(self, gpus):
        """The GPUs that are fenced or banned have changed."""
        world = self._world
        if world.job.fault.may_be_nan:
            # Unlike a ban, a fence lasts.
            others = world.fenced - self._replica
        else:
            others = gpus - {world.name_of(world.faulty)}
            has_proofs = self._proof_at >= 0
            self._clock.check(has_proofs or not gpus, "a GPU is removed without a proof")
        self._clock.check(not others, "healthy GPUs are removed: %s", sorted(others))
        self.figures["gone"] |= world.name_of(world.faulty) in gpus
        self.figures["with others"] |= bool(gpus - {world.name_of(world.faulty)})

    def completed(self):
        self.figures["proven"] = int(self._is_proven)
        is_removed = any(not it.stays for it in self._world.journal.of(GpuProvenEntry))
        self._clock.check(self._settled or not is_removed, "errors stay without a recovery")


class NeededOracle(FaultyOracle):
    """A job stops rather than train on with a GPU that keeps giving proofs.

    If it has no other GPU, it trains on, and tries only once to do without it.
    """

    is_over = False

    def hears_of_proof(self, step):
        super().hears_of_proof(step)
        self.figures["proofs"] += 1
        self._is_proven = self.figures["proofs"] >= PROOFS_TO_STOP and self._has_peers

    @property
    def _has_peers(self):
        return self._world.job.layout.workers > 1

    def halts(self, reason):
        if not (self._has_peers and self._world.fenced):
            super().halts(reason)
        self.figures["halted"] = 1

    def completed(self):
        self._clock.check(self._has_peers or not self._world.fenced, "the only GPU is fenced")
        self.figures["alone"] = int(not self._has_peers)

    def planned(self, plan):
        super().planned(plan)
        self._clock.check(self.figures["plans"] <= 2, "a needed GPU keeps restarting the script")


class HealthyOracle(_Oracle):
    """No GPU is removed, no spike ends the job, and without a policy no spike starts it again.

    `waste` is the share of its time that a long run has spent on anything but its starts and steps.
    """

    waste = 0.0

    def planned(self, plan):
        super().planned(plan)
        world = self._world
        is_start = self.figures["plans"] == world.allocations
        self._clock.check(world.job.policy or is_start, "a healthy job starts its script again")
        returns = [it for it in world.journal.of(RollbackEntry) if not it.skipped]
        self._clock.check(not returns, "a healthy job gives up steps for a GPU")

    def replaces(self, step, run):
        self._clock.check(False, "the right result of step %d is replaced", step)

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
            self._clock.check(self.waste <= MAX_WASTE, "replays cost %.2f %% of the run", percent)
