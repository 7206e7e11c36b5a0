"""Keeps a step that the ranks will abandon out of snapshots, saves and evaluations.

The ranks learn a step's loss and gradient norm from a vote, one step late. While a rerun is
possible, Megatron's own error for a NaN is held back.
"""

from __future__ import annotations

import math
from concurrent.futures import Future
from typing import Protocol

from torch import Tensor

from everstep.trainer.base.assignment import RankContext
from everstep.trainer.features.numerics.diagnosis import RerunVerdict
from everstep.trainer.features.numerics.judging.loss_curve import Reading
from everstep.trainer.features.numerics.readings import readings_in
from everstep.trainer.features.numerics.reruns import Reruns
from everstep.trainer.votes.votes import VoteResult, Votes


class Withheld(Exception):
    """Keeps the snapshot of a suspect step from reaching the agent."""


class Steps(Protocol):
    """What the gate needs from the rank's steps."""

    votes: Votes
    has_loop_ended: bool

    @property
    def takes_snapshots(self) -> bool:
        """Whether the ranks take snapshots at present."""

    def exchange_metrics(self, name: str) -> None:
        """Wait for the losses of all steps that are done. All ranks must call this."""


class RerunGate:
    """A rank's first look at the results of its steps."""

    def __init__(self, assignment: RankContext, reruns: Reruns, steps: Steps) -> None:
        self._settings = assignment.config.rerun
        self._rerun = assignment.plan.pending_rerun
        self._reruns = reruns
        self._steps = steps
        self._has_trained = False

    def step_logged(self, step: int, grad_norm: Tensor | float | None) -> None:
        """Judge a step if it is a rerun, and raise Megatron's error if nothing else handles it."""
        self._has_trained = True
        self._reruns.step_logged(step)
        error = self._reruns.evidence.held_error
        if error is None or self._settings.has_policy:
            return
        can_rerun = self._settings.enabled and self._steps.takes_snapshots
        was_rerun = self._rerun is not None and self._rerun.step == step
        if was_rerun or not (can_rerun and math.isnan(grad_norm or 0.0)):
            raise error

    def needs_snapshot(self, step: int) -> bool:
        """Return whether a suspect step is near, which may run again, be skipped, or halt."""
        return self._rerun is not None and self._rerun.step - 1 <= step <= self._rerun.step

    def proof(self, vote: Future[VoteResult]) -> Future[None]:
        """Return a future that succeeds if the job keeps the steps of a pending vote."""

        def pass_unless_suspect() -> None:
            if self.to_abandon(vote.result().metrics):
                raise Withheld

        return self._steps.votes.then(pass_unless_suspect)

    def to_abandon(self, metrics: bytes) -> tuple[RerunVerdict, Reading] | None:
        """Return the first step in a vote's metrics that must be abandoned, and why."""
        for reading in readings_in(metrics):
            if found := self._reruns.objection_to(reading):
                return found, reading
        return None

    def before_evaluation(self) -> None:
        """Judge the step at once if a policy may skip it. All ranks must call this."""
        if self._settings.has_policy and self._is_in_step:
            self._steps.exchange_metrics("evaluation")

    def before_non_persistent_save(self) -> None:
        """Judge the step at once. All ranks must call this."""
        if self._settings.judges_losses and self._is_in_step:
            self._steps.exchange_metrics("non-persistent")

    @property
    def _is_in_step(self) -> bool:
        steps = self._steps
        return self._has_trained and steps.takes_snapshots and not steps.has_loop_ended
