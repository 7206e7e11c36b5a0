"""The state machine that reruns a step with a suspect result, and diagnoses the cause.

This module does no I/O. Every rank has a machine and gives it the result of each commit vote, so
all ranks reach the same decision without further communication. States and diagnoses are named as
in megatron-core's `RerunStateMachine`. That machine needs two restarts of the job, because a
process can only move to other GPUs through a checkpoint. Here everything happens within the step,
because the other replicas have the same weights. The states are:

    NOT_RUNNING_YET                  Between two steps.
    INITIAL_RUN                      The step runs. Most results are normal, and are committed.
    RERUNNING_IN_PLACE               The step runs again on the same samples and GPUs. A different
                                     result means a transient error, and counts if it is normal.
    WILL_RERUN_FROM_CHECKPOINT       The result was the same, so other GPUs must rerun the step.
    RERUNNING_FROM_CHECKPOINT        Each replica computes the previous replica's local batch. A
                                     different result means a persistent error in the replica that
                                     is outvoted or has the larger values. Otherwise it is correct.
    RERUNNING_AGAIN_FROM_CHECKPOINT  There are no other GPUs, so the cause is undecided.

A job with one replica leaves the step to the controller, which moves the suspect ranks to other
GPUs if there are any. The next recovery generation then begins in one of the last two states
(`elastic.protocol.plan.PendingRerun`). So does a job that is restarted after it ended on an
undecided step.

A failure in any of these states ends the step as usual, and the next generation gets a new machine.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from enum import Enum, StrEnum, auto

from everstep.elastic.config.numerics import RerunConfig
from everstep.elastic.protocol.anomalies import AnomalyKind, Diagnosis, Remedy
from everstep.elastic.protocol.plan import PendingRerun
from everstep.trainer.numerics.policy import remedy_for
from everstep.trainer.own_loop.rerun.results import LocalBatchResult, StepResult, arbitrate

MAX_RERUNS = 3
"""The most times that a step is rerun on the same GPUs, each time with a new suspect result, before
other GPUs rerun it."""


class RerunMode(StrEnum):
    """The values of `rerun.mode`."""

    DISABLED = "disabled"
    VALIDATE_RESULTS = "validate_results"
    REPORT_DETERMINISM_STATS = "report_determinism_stats"


class RerunState(StrEnum):
    """The states of the rerun state machine, named as in megatron-core's RerunStateMachine."""

    NOT_RUNNING_YET = "not_running_yet"
    INITIAL_RUN = "initial_run"
    RERUNNING_IN_PLACE = "rerunning_in_place"
    WILL_RERUN_FROM_CHECKPOINT = "will_rerun_from_checkpoint"
    RERUNNING_FROM_CHECKPOINT = "rerunning_from_checkpoint"
    RERUNNING_AGAIN_FROM_CHECKPOINT = "rerunning_again_from_checkpoint"


class RerunValidationStatus(StrEnum):
    """The outcome of one run of a suspect step, named as in megatron-core's tracker file."""

    RERUN_DISABLED = "rerun_disabled"
    INITIAL_RUN = "initial_run"
    FIRST_RERUN_NOT_REPRODUCIBLE = "first_rerun_not_reproducible"
    FIRST_RERUN_REPRODUCIBLE = "first_rerun_reproducible"
    SECOND_RERUN_NOT_REPRODUCIBLE = "second_rerun_not_reproducible"
    SECOND_RERUN_REPRODUCIBLE = "second_rerun_reproducible"


class Next(Enum):
    """What a rank does after computing a step, such as applying the update or running it again."""

    COMMIT = auto()
    """Apply the optimizer update."""
    SKIP = auto()
    """Commit the step without an optimizer update."""
    RUN_IN_PLACE = auto()
    """Run the step again on the same samples and GPUs."""
    RUN_ELSEWHERE = auto()
    """Compute the previous replica's local batch, and compare the results."""
    RUN_TO_APPLY = auto()
    """Run the step again to recompute its gradients, and commit it whatever the result is."""
    GIVE_UP = auto()
    """Stop rerunning the step, and wait for the controller to decide how the job continues."""

    @property
    def is_a_run(self) -> bool:
        """Whether this action computes the training step again."""
        return self in (Next.RUN_IN_PLACE, Next.RUN_ELSEWHERE, Next.RUN_TO_APPLY)


class RerunStateError(RuntimeError):
    """An event that the machine's state does not allow, which is a bug in the caller."""


@dataclass(frozen=True, slots=True)
class Finding:
    """The diagnosis of a suspect step. `replica` is the index of the faulty replica, if known."""

    kind: AnomalyKind
    diagnosis: Diagnosis
    remedy: Remedy
    replica: int | None
    reason: str


@dataclass(frozen=True, slots=True)
class Ruling:
    """The decision after a run of a step: the next action, the run's outcome, and any diagnosis."""

    next: Next
    status: RerunValidationStatus | None = None
    finding: Finding | None = None


class RerunMachine:
    """The state machine that decides whether to rerun a step with a NaN or a spike.

    A new one is created whenever the job is reconfigured, and `pending_rerun` is a rerun left over
    from before. `replicas` is the number of data-parallel replicas. `patience` is the number of
    consecutive finite spikes that cause a rollback. `rounding` is the relative rounding error
    allowed between replicas with different layouts, and is 0 if all have the same layout.
    """

    def __init__(
        self,
        settings: RerunConfig,
        replicas: int,
        patience: int = 1,
        rounding: float = 0.0,
        pending_rerun: PendingRerun | None = None,
    ) -> None:
        self.mode = RerunMode(settings.mode)
        self.difference: float | None = None
        self._settings = settings
        self._replicas = replicas
        self._patience = patience
        self._in_place_tolerance = settings.tolerance or 0.0
        self._tolerance = max(self._in_place_tolerance, rounding)
        self._pending_rerun = pending_rerun
        # The step at which the job ended before it was restarted.
        self._left_at = (
            pending_rerun.step if pending_rerun is not None and pending_rerun.has_resumed else None
        )
        self._step = 0
        self.forget()

    def forget(self) -> None:
        """Reset the state machine, discarding the results of the current step and its reruns."""
        self.state = RerunState.NOT_RUNNING_YET
        self._kind: AnomalyKind | None = None
        self._result: StepResult | None = None
        self._reruns = self._in_a_row = 0
        # Whether the gradient buffers still hold this step's gradients when it is diagnosed.
        self._holds_gradients = False
        self._is_settled = False

    def begin(self, step: int = 0) -> None:
        """Record that a run of `step` begins, whether it is the first run or a rerun."""
        self._step = step
        match self.state:
            case RerunState.NOT_RUNNING_YET:
                self.state = RerunState.INITIAL_RUN
                if self._pending_rerun is None or self._pending_rerun.step != step:
                    return
                if self._pending_rerun.has_moved:
                    self.state = RerunState.RERUNNING_FROM_CHECKPOINT
                elif self._replicas == 1:
                    self.state = RerunState.RERUNNING_AGAIN_FROM_CHECKPOINT
            case RerunState.WILL_RERUN_FROM_CHECKPOINT:
                self.state = RerunState.RERUNNING_FROM_CHECKPOINT
            case RerunState.INITIAL_RUN | RerunState.RERUNNING_IN_PLACE:
                pass
            case _:
                raise RerunStateError(f"A run cannot begin in state {self.state}.")

    def judge(
        self,
        result: StepResult,
        anomaly: AnomalyKind | None,
        in_a_row: int = 1,
        is_whole: bool = True,
    ) -> Ruling:
        """Decide whether to apply, rerun or abandon a step, given its `result` and `anomaly`.

        `in_a_row` counts the consecutive anomalous steps, including this one. `is_whole` is false
        if the result includes gradients from before a failure interrupted the step. Such a result
        cannot be reproduced bitwise, so the next rerun is treated as the step's first run.
        """
        match self.state:
            case RerunState.INITIAL_RUN:
                return self._judge_first(result, anomaly, in_a_row, is_whole)
            case RerunState.RERUNNING_IN_PLACE:
                return self._judge_again(result, anomaly)
            case (
                RerunState.RERUNNING_FROM_CHECKPOINT | RerunState.RERUNNING_AGAIN_FROM_CHECKPOINT
            ) if self._pending_rerun is not None:
                return self._settle(self._pending_rerun, result, anomaly, in_a_row)
            case _:
                raise RerunStateError(f"A vote cannot be held in state {self.state}.")

    def compare(
        self, own: Sequence[LocalBatchResult], others: Sequence[LocalBatchResult]
    ) -> Ruling:
        """Decide the next action by comparing two results for each replica's local batch.

        `own` has each replica's own result, and `others` the next replica's result for that batch.
        """
        if self.state is not RerunState.RERUNNING_FROM_CHECKPOINT:
            raise RerunStateError(f"Replicas cannot be compared in state {self.state}.")
        verdict = arbitrate(own, others, self._tolerance)
        if not verdict.disputed:
            return self._accept(
                Diagnosis.CORRECT,
                RerunValidationStatus.SECOND_RERUN_REPRODUCIBLE,
                "another replica computed the same result, so the data or the model is the cause",
            )
        status = RerunValidationStatus.SECOND_RERUN_NOT_REPRODUCIBLE
        if verdict.replica is None:
            reason = "the replicas disagree, and the faulty replica cannot be identified"
            return self._accept(Diagnosis.UNDECIDED, status, reason)
        reason = "a rerun in place gave the same result, but another replica gave a different one"
        return self._end(
            Next.GIVE_UP, status, Diagnosis.PERSISTENT, Remedy.FENCE, reason, verdict.replica
        )

    def _judge_first(
        self, result: StepResult, anomaly: AnomalyKind | None, in_a_row: int, is_whole: bool
    ) -> Ruling:
        if self._is_settled:
            self.forget()
            return Ruling(Next.COMMIT if result.is_applicable else Next.SKIP)
        if self.mode is RerunMode.DISABLED:
            self.state = RerunState.NOT_RUNNING_YET
            status = None if result.is_applicable else RerunValidationStatus.RERUN_DISABLED
            return Ruling(Next.COMMIT if result.is_applicable else Next.SKIP, status)
        if anomaly is None and self.mode is RerunMode.VALIDATE_RESULTS:
            self.state = RerunState.NOT_RUNNING_YET
            return Ruling(Next.COMMIT)
        if not is_whole:
            return Ruling(Next.RUN_IN_PLACE)
        self._result, self._kind, self._in_a_row = result, anomaly, in_a_row
        self.state = RerunState.RERUNNING_IN_PLACE
        return Ruling(Next.RUN_IN_PLACE, RerunValidationStatus.INITIAL_RUN if anomaly else None)

    def _judge_again(self, result: StepResult, anomaly: AnomalyKind | None) -> Ruling:
        assert self._result is not None
        difference = result.difference(self._result)
        if self.mode is RerunMode.REPORT_DETERMINISM_STATS:
            self.difference = difference
            self.forget()
            return Ruling(Next.COMMIT if result.is_applicable else Next.SKIP)
        if difference <= self._in_place_tolerance:
            if anomaly is None and difference:
                # Rounding pushed the first run over a spike bound. Other GPUs would also stay below
                # the bound, so these GPUs would be blamed wrongly.
                self.forget()
                return Ruling(Next.COMMIT)
            self._result = result
            return self._ask_others()
        status = RerunValidationStatus.FIRST_RERUN_NOT_REPRODUCIBLE
        if anomaly is None:
            reason = "a rerun of the step gave a different result"
            return self._end(Next.COMMIT, status, Diagnosis.TRANSIENT, Remedy.REDO, reason)
        self._result, self._kind = result, anomaly
        self._reruns += 1
        if self._reruns < MAX_RERUNS:
            return Ruling(Next.RUN_IN_PLACE, status)
        return self._ask_others()

    def _ask_others(self) -> Ruling:
        status = RerunValidationStatus.FIRST_RERUN_REPRODUCIBLE
        assert self._result is not None
        if not self._result.sums_agree:
            return self._blame_for_sums(status, self._result.outvoted)
        if self._replicas > 1:
            self.state = RerunState.WILL_RERUN_FROM_CHECKPOINT
            return Ruling(Next.RUN_ELSEWHERE, status)
        reason = "the job has no other replica that could rerun the step, so it needs other GPUs"
        return self._end(Next.GIVE_UP, status, Diagnosis.UNDECIDED, Remedy.REDO, reason)

    def _blame_for_sums(self, status: RerunValidationStatus, replica: int | None) -> Ruling:
        """Decide what to do when the replicas' all-reduced gradients still differ after a rerun."""
        reason = "the all-reduced gradients differ between replicas, even in a rerun of the step"
        if replica is None:
            return self._accept(Diagnosis.UNDECIDED, status, reason)
        return self._end(Next.GIVE_UP, status, Diagnosis.PERSISTENT, Remedy.FENCE, reason, replica)

    def _settle(
        self,
        pending_rerun: PendingRerun,
        result: StepResult,
        anomaly: AnomalyKind | None,
        in_a_row: int,
    ) -> Ruling:
        """Diagnose a NaN or spike from the rerun of its step after the job was reconfigured.

        The rerun used other GPUs if any were available.
        """
        self._pending_rerun, self._holds_gradients = None, True
        self._result, self._kind, self._in_a_row = result, anomaly or pending_rerun.kind, in_a_row
        if anomaly is not None and pending_rerun.has_moved:
            status = RerunValidationStatus.SECOND_RERUN_REPRODUCIBLE
            reason = "other GPUs computed the same result, so the data or the model is the cause"
            return self._accept(Diagnosis.CORRECT, status, reason)
        if anomaly is not None:
            status = RerunValidationStatus.SECOND_RERUN_REPRODUCIBLE
            reason = "there are no other GPUs that could rerun the step"
            return self._accept(Diagnosis.UNDECIDED, status, reason)
        status = RerunValidationStatus.SECOND_RERUN_NOT_REPRODUCIBLE
        if pending_rerun.has_moved:
            reason = "another GPU in the same position gave a different result"
            return self._end(Next.COMMIT, status, Diagnosis.PERSISTENT, Remedy.FENCE, reason)
        reason = "a rerun of the step in a new generation gave a different result"
        return self._end(Next.COMMIT, status, Diagnosis.TRANSIENT, Remedy.REDO, reason)

    def _accept(self, diagnosis: Diagnosis, status: RerunValidationStatus, reason: str) -> Ruling:
        """Halt, roll back, skip or apply an anomalous step that cannot be blamed on a GPU.

        The `rerun` settings determine the choice.
        """
        assert self._result is not None
        remedy = remedy_for(
            self._settings,
            # A job that was restarted for this step would otherwise exit at the same step forever.
            is_undecided=diagnosis is Diagnosis.UNDECIDED and self._step != self._left_at,
            may_apply=self._result.is_applicable,
            has_lasted=self._in_a_row >= self._patience,
        )
        if remedy is not Remedy.CONTINUE:
            following = Next.SKIP if remedy is Remedy.SKIP else Next.GIVE_UP
            return self._end(following, status, diagnosis, remedy, reason)
        if self._holds_gradients:
            return self._end(Next.COMMIT, status, diagnosis, Remedy.CONTINUE, reason)
        ruling = self._end(Next.RUN_TO_APPLY, status, diagnosis, Remedy.CONTINUE, reason)
        self._is_settled = True
        return ruling

    def _end(
        self,
        following: Next,
        status: RerunValidationStatus,
        diagnosis: Diagnosis,
        remedy: Remedy,
        reason: str,
        replica: int | None = None,
    ) -> Ruling:
        assert self._kind is not None
        finding = Finding(self._kind, diagnosis, remedy, replica, reason)
        self.forget()
        return Ruling(following, status, finding)
