"""Lets a suspect step through to its rerun, unless this is the wrong moment for one.

A rerun restarts the ranks from a snapshot. So it needs snapshots that can be trusted, and must not
repeat an evaluation, or cost the job a save or an exit. While a rerun is possible, Megatron's own
error for a NaN is held back.
"""

from __future__ import annotations

import math
from typing import Protocol

from everstep.elastic.protocol.messages import StepDone
from everstep.elastic.run_files.output import say
from everstep.elastic.snapshots.pace import LONGEST_INTERVAL
from everstep.trainer.megatron_loop.adapter.snapshots.state import TrainingState
from everstep.trainer.megatron_loop.adapter.steps.loop import TrainingLoop
from everstep.trainer.megatron_loop.base.assignment import RankContext
from everstep.trainer.megatron_loop.metrics.step_reports import StepReports
from everstep.trainer.megatron_loop.reruns.diagnosis import RerunVerdict
from everstep.trainer.megatron_loop.reruns.reruns import Reruns
from everstep.trainer.megatron_loop.reruns.suspect_steps import SuspectSteps
from everstep.trainer.megatron_loop.reruns.vetoes import Vetoes
from everstep.trainer.megatron_loop.votes.votes import Votes
from everstep.trainer.numerics.loss_curve import Reading
from everstep.trainer.numerics.spike import FIRST_VALUES


class Steps(Protocol):
    """What the gate needs from the rank's steps."""

    votes: Votes
    done: int
    has_loop_ended: bool

    @property
    def takes_snapshots(self) -> bool:
        """Whether the ranks take snapshots at present."""

    @property
    def distrusts_snapshots(self) -> bool:
        """Whether this rank knows a reason not to load a snapshot."""

    @property
    def has_passed_check(self) -> bool:
        """Whether this plan has reproduced a known result."""

    def exchange_metrics(self, name: str) -> None:
        """Wait for the losses of all steps that are done. All ranks must call this."""


class RerunGate:
    """A rank's say in whether a step is rerun. Create it before the data loaders."""

    def __init__(
        self,
        assignment: RankContext,
        loop: TrainingLoop,
        reruns: Reruns,
        reports: StepReports,
        steps: Steps,
    ) -> None:
        self._assignment = assignment
        self._loop = loop
        self._reruns = reruns
        self._reports = reports
        self._steps = steps
        self._state: TrainingState
        self._judges_losses = assignment.config.rerun.judges_losses
        self._vetoes = Vetoes(assignment.world_size, len(assignment.replica_groups))
        self._vetoes.is_ending = bool(assignment.save_request and assignment.save_request.last)
        reruns.why_inexact = lambda passed: self._vetoes.why_inexact(self._state, passed)
        self.suspects = SuspectSteps(
            steps.votes, reruns.policy, self._objection_to, self._veto, self._vetoed
        )
        self._last_veto = ""
        self.kept_evaluation = -LONGEST_INTERVAL
        """The newest step whose evaluation no rerun may repeat."""
        self._held_error: RuntimeError | None = None
        self._created_at = assignment.spec.clock.now()
        self._start_seconds = 0.0
        """How long this plan took to finish its first step, or 0 until it has."""

    def state_built(self, state: TrainingState) -> None:
        """Take the state whose model and loaders a rerun must restore."""
        self._state = state

    def job_ends(self) -> None:
        """Veto reruns from now on. Any thread may call this."""
        self._vetoes.is_ending = True

    def step_logged(self, done: StepDone) -> None:
        """Judge a step if it is a rerun. If it must be abandoned, this never returns."""
        self._start_seconds = self._start_seconds or done.at - self._created_at
        can_rerun = self._steps.takes_snapshots and self._judges_losses
        self._reruns.step_logged(done.step)
        self._held_error = self._held_error or self._reruns.evidence.held_error
        rerun = self._assignment.plan.pending_rerun
        was_rerun = rerun is not None and rerun.step == done.step
        if was_rerun or not can_rerun:
            self._raise_held_error()

    def needs_snapshot(self, step: int) -> bool:
        """Return whether a rerun is likely to return to `step`."""
        assignment = self._assignment
        rerun = assignment.plan.pending_rerun
        # A suspect step may be run once more, be skipped, or halt the job.
        if rerun is not None and rerun.step - 1 <= step <= rerun.step:
            return True
        # Only a rerun from the same weights can convict a GPU that errs now and then.
        return assignment.spec.clock.now() < assignment.megatron.watch_until

    # What a rerun must not repeat. All ranks must call these.

    def before_evaluation(self) -> bool:
        """Judge the step at once. Return whether it needs a snapshot, for later reruns to load."""
        if not self._may_rerun_spike:
            return False
        self._steps.exchange_metrics("evaluation")
        # Frequent evaluations must not undo the spacing of snapshots.
        if self._steps.done < self.kept_evaluation + LONGEST_INTERVAL:
            return False
        self.kept_evaluation = self._steps.done
        return True

    def before_save(self, step: int, *, is_extra: bool) -> None:
        """Judge the step at once, in a vote that takes place even if no rerun is possible."""
        self._vetoes.is_in_unknown_save = self._may_rerun_spike and not (
            is_extra or self._loop.do_flags_save(step + 1)
        )
        self._steps.exchange_metrics("sound")
        self._vetoes.is_in_unknown_save = False

    def before_non_persistent_save(self) -> None:
        """Judge the step at once."""
        if self._may_rerun_spike:
            self._steps.exchange_metrics("non-persistent")

    @property
    def _may_rerun_spike(self) -> bool:
        """Whether the running step could yet turn out to be a spike that is rerun."""
        steps = self._steps
        is_in_step = self._start_seconds > 0 and not steps.has_loop_ended
        return self._judges_losses and steps.takes_snapshots and is_in_step and self._may_be_warm

    @property
    def _may_be_warm(self) -> bool:
        return self._steps.done >= min(self._assignment.config.spike.window, FIRST_VALUES)

    # What `SuspectSteps` asks.

    def _objection_to(self, reading: Reading) -> RerunVerdict | None:
        return self._reruns.objection_to(reading, can_repeat=self._steps.takes_snapshots)

    def _veto(self, reading: Reading) -> str:
        """Return this rank's reason against a rerun that the user has not asked for, or ""."""
        if self._steps.distrusts_snapshots:
            return "the job cannot rely on its snapshots"
        if 0 < reading.point.grad_norm < math.inf and not self._may_be_warm:
            return "the gradients are finite, and the job has only just begun"
        if self._assignment.megatron.trial and not self._reports.has_committed:
            return "a rerun would revert the update that is on trial"
        start_seconds = max(self._start_seconds, self._assignment.megatron.start_seconds)
        restart_seconds = start_seconds + self._reports.uncommitted_seconds
        why = self._vetoes.why_not_now(self._loop.seconds_left, restart_seconds)
        is_repeatable = self._steps.has_passed_check or self._reruns.may_trust_rerun(reading)
        return why or self._vetoes.why_inexact(self._state, is_repeatable)

    def _vetoed(self, reading: Reading, why: str) -> None:
        self._raise_held_error()
        if why != self._last_veto and self._assignment.rank == 0:
            say(f"WARNING: No rerun checks the GPUs, because {why}, although {reading}.")
        self._last_veto = why

    def _raise_held_error(self) -> None:
        """Raise Megatron's error for a NaN after all, since no rerun or policy deals with it."""
        if not self._assignment.config.rerun.has_policy and self._held_error:
            raise self._held_error
