"""All that a rank of a full replica does about wrong results, at each point of its steps.

The ranks learn a step's loss and gradient norm from a vote, one step late. If it is a NaN, or the
user's policy objects to it, the step's snapshot is withheld, and the ranks abandon both steps. Only
a save, or an evaluation in a job with a policy, waits for the loss at once. While a rerun is
possible, Megatron's own error for a NaN is held back.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from concurrent.futures import Future
from contextlib import AbstractContextManager, suppress
from typing import Protocol

from torch import Tensor

from everstep.elastic.protocol.messages import StepDone
from everstep.elastic.worker.link import AgentLink, Received
from everstep.trainer.base.assignment import RankContext
from everstep.trainer.features.hangs.watch import RankMonitor
from everstep.trainer.features.numerics.coverage import Coverage
from everstep.trainer.features.numerics.diagnosis import RerunVerdict
from everstep.trainer.features.numerics.evidence import GuestResults
from everstep.trainer.features.numerics.judging.loss_curve import Reading
from everstep.trainer.features.numerics.loss_watch import LossWatch, readings_in
from everstep.trainer.features.numerics.products.products import Products
from everstep.trainer.features.numerics.proofs import Proofs
from everstep.trainer.features.numerics.recomputation.feature import Recomputations
from everstep.trainer.features.numerics.replay.taped_steps import TapedSteps
from everstep.trainer.features.numerics.replays import Replays
from everstep.trainer.features.numerics.reruns import Reruns
from everstep.trainer.features.numerics.sums.flips import Flips
from everstep.trainer.features.snapshots.snapshot_schedule import SnapshotSchedule
from everstep.trainer.features.snapshots.training_state.state import TrainingState
from everstep.trainer.hooks import hooks
from everstep.trainer.votes.votes import VoteResult, Votes


class Withheld(Exception):
    """Keeps the snapshot of a suspect step from reaching the agent."""


class Steps(Protocol):
    """What the guard needs from the rank's steps. All ranks must call its methods together."""

    votes: Votes
    done: int
    has_loop_ended: bool

    def exchange_metrics(self, name: str) -> None:
        """Wait for the losses of all steps that are done, in a vote called `name`."""

    def commit_pending(self) -> None:
        """Wait until all ranks have completed their pending in-memory snapshots."""


class NumericsGuard:
    """Keeps wrong results out of a rank's snapshots, saves and evaluations, during one plan.

    Create it before the script runs. All ranks must call the methods together, except `receive`.
    """

    def __init__(
        self,
        assignment: RankContext,
        link: AgentLink,
        watch: RankMonitor,
        schedule: SnapshotSchedule,
        steps: Steps,
        guest_results: GuestResults,
    ) -> None:
        self._settings = assignment.config.rerun
        self._rerun = assignment.plan.pending_rerun
        self._schedule = schedule
        self._steps = steps
        self.votes = votes = steps.votes
        self.step_began = 0.0
        self._has_trained = False
        self.losses = losses = LossWatch(assignment)
        self._proofs = Proofs(assignment, link, watch.interruption)
        self._products = Products(self._proofs)
        hooks.attach(self._products)
        can_save = assignment.config.checkpoint.is_on
        self._flips = Flips(
            assignment, link, watch.interruption, votes, lambda: can_save or schedule.is_on
        )
        self._reruns = Reruns(assignment, link, watch, self, guest_results)
        # Guests take part in the reduction of gradients, and cannot replay it.
        if self._settings.enabled and not assignment.plan.guests:
            replays = Replays(
                assignment, watch, votes, self._products, self._reruns, lambda: losses.newest
            )
            hooks.attach(TapedSteps(replays, self._reruns.evidence.local))
        hooks.attach(Coverage(assignment, link, votes, self._proofs))

    def receive(self, message: Received) -> None:
        """Follow the controller's orders on how much to check. Any thread may call this."""
        self._proofs.receive(message)

    def state_loaded(self, state: TrainingState, *, can_read_optimizer: bool) -> None:
        """Begin to look for silent errors in the model and its optimizer."""
        if can_read_optimizer:
            self._flips.watch(state.optimizer.updated_tensors)
        hooks.attach(Recomputations(state.model, self._proofs))

    def wait_for_gpu(self) -> None:
        """Wait until the checks in the background have stopped using the GPU."""
        self._flips.wait()

    def close(self) -> None:
        """Free the checks' GPU memory."""
        self._products.close()

    # A step.

    def check_state(self) -> None:
        """Check the optimizer's state, and with it the newest snapshot, before the next vote."""
        if (snapshots := self._schedule.snapshots) is not None:
            snapshots.before_update()
            self._flips.check(self._steps.done, self._schedule.newest_copied)

    def step_logged(self, step: int, grad_norm: Tensor | float | None) -> None:
        """Judge a step if it is a rerun, and raise Megatron's error if nothing else handles it."""
        self._has_trained = True
        self._reruns.step_logged(step)
        error = self._reruns.evidence.held_error
        if error is None or self._settings.has_policy:
            return
        can_rerun = self._settings.enabled and self._schedule.is_on
        was_rerun = self._rerun is not None and self._rerun.step == step
        if was_rerun or not (can_rerun and math.isnan(grad_norm or 0.0)):
            raise error

    def before_evaluation(self) -> None:
        """Judge the step at once if a policy may skip it."""
        if self._settings.has_policy and self._is_in_step:
            self._steps.exchange_metrics("evaluation")

    def before_loop_ends(self) -> None:
        """Judge the last step, after which no vote would bring its loss."""
        if self._settings.judges_losses:
            self._steps.exchange_metrics("last step")

    @property
    def _is_in_step(self) -> bool:
        return self._has_trained and self._schedule.is_on and not self._steps.has_loop_ended

    # Votes and snapshots.

    def needs_snapshot(self, step: int) -> bool:
        """Return whether a suspect step is near, which may run again, be skipped, or halt."""
        return self._rerun is not None and self._rerun.step - 1 <= step <= self._rerun.step

    def acceptance_of(self, vote: Future[VoteResult]) -> Future[None] | None:
        """Return a future that succeeds if the job keeps a vote's steps, or None if it must."""
        if not self._settings.judges_losses:
            return None

        def pass_unless_suspect() -> None:
            if self._to_abandon(vote.result().metrics):
                raise Withheld

        return self.votes.then(pass_unless_suspect)

    def judge(self, metrics: bytes, before_abandoning: Callable[[], None]) -> None:
        """Judge the steps in a vote's metrics. If one must be abandoned, this never returns."""
        if suspect := self._to_abandon(metrics):
            before_abandoning()
            self._reruns.carry_out(*suspect)

    def _to_abandon(self, metrics: bytes) -> tuple[RerunVerdict, Reading] | None:
        for reading in readings_in(metrics):
            if found := self._reruns.objection_to(reading):
                return found, reading
        return None

    def steps_committed(self, steps: Iterable[tuple[StepDone, Reading]]) -> None:
        """Report the spikes among steps that the job keeps."""
        for done, reading in steps:
            self._reruns.step_committed(done, reading)

    # Saves.

    def share_proofs(self) -> None:
        """Before a save, whose retention must spare the checkpoint before any wrong product."""
        self._products.wait_for_proofs()
        self._proofs.share_doubts(lambda own: self.votes.cast("doubts", own).result().flags)

    def before_non_persistent_save(self) -> None:
        """Judge the step and the state at once, since no vote commits such a save."""
        if self._settings.judges_losses and self._is_in_step:
            self._steps.exchange_metrics("non-persistent")
        self.check_state()
        self._flips.wait()

    def saving(self, step: int) -> AbstractContextManager[None]:
        """Return the context for a save of `step`, after which the state is checked again."""
        return self._flips.saving(step)

    def spike_since(self) -> int | None:
        """Return the first step of a loss spike that is not over, if there is one."""
        return self.losses.spike_since

    def doubtful_since(self) -> int | None:
        """Return the first step that a GPU is proven to have computed wrongly, if it is recent."""
        return self._proofs.doubtful_since

    # What `Reruns` needs of the steps.

    @property
    def takes_snapshots(self) -> bool:
        """Whether the ranks take snapshots at present."""
        return self._schedule.is_on

    def newest_reading(self) -> Reading | None:
        """Wait for the loss of the newest step that is done."""
        self._steps.exchange_metrics("reading")
        return self.losses.newest

    def commit_pending(self) -> None:
        """Wait until all ranks have completed their pending in-memory snapshots."""
        self._steps.commit_pending()

    def complete_snapshots(self) -> None:
        """Wait until the agents have all snapshots before a suspect step."""
        assert self._schedule.snapshots is not None
        with suppress(Withheld):
            self._schedule.snapshots.wait()
        self.check_state()
        self.votes.cast("snapshots complete").result()
