"""What becomes of a step whose numbers are wrong: whether it runs again, where, and the diagnosis.

Pure, and the same on all ranks: each has a machine and tells it what the vote of every run said, so
all do the same next without asking each other. States and diagnoses have the names that they have
in megatron-core's `RerunStateMachine`. That needs two restarts of the job, as a process can only
get other devices from a checkpoint; here all happens within the step, as the other replicas have
the same weights. The rules:

    NOT_RUNNING_YET                  between two steps
    INITIAL_RUN                      the step runs; most are believed, and committed
    RERUNNING_IN_PLACE               it runs again, on the same samples and devices. Another result:
                                     a transient error, and the new result counts, if it is believed
    WILL_RERUN_FROM_CHECKPOINT       the same result again: other devices are to repeat it
    RERUNNING_FROM_CHECKPOINT        each replica computes the share of the one before it. Another
                                     result: a persistent error, of the replica that is outvoted, or
                                     whose results are the larger ones. The same: a correct result
    RERUNNING_AGAIN_FROM_CHECKPOINT  there are no other devices: undecided

A single replica leaves the step to the controller. That gives the places of suspects to other
devices, if there are any, and the next generation begins in one of the last two states
(`elastic.protocol.plan.Doubt`). So does a job that ended because of a step that stayed undecided,
and was started again.

A failure in any of these ends the step as it ends any other, and the machine begins anew with the
next generation.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from enum import Enum, StrEnum, auto

from everstep.elastic.config.numerics import RerunConfig
from everstep.elastic.protocol.anomalies import AnomalyKind, Diagnosis, Remedy
from everstep.elastic.protocol.plan import PendingRerun
from everstep.trainer.rerun.results import LocalBatchResult, StepResult, arbitrate

MOST_RERUNS = 3
"""Runs in place, each with a new result that is not believed either, before others repeat it."""


class RerunMode(StrEnum):
    """What the machine is for."""

    DISABLED = "disabled"
    VALIDATE_RESULTS = "validate_results"
    REPORT_DETERMINISM_STATS = "report_determinism_stats"


class RerunState(StrEnum):
    """Where the step in flight is."""

    NOT_RUNNING_YET = "not_running_yet"
    INITIAL_RUN = "initial_run"
    RERUNNING_IN_PLACE = "rerunning_in_place"
    WILL_RERUN_FROM_CHECKPOINT = "will_rerun_from_checkpoint"
    RERUNNING_FROM_CHECKPOINT = "rerunning_from_checkpoint"
    RERUNNING_AGAIN_FROM_CHECKPOINT = "rerunning_again_from_checkpoint"


class RerunValidationStatus(StrEnum):
    """What a run said of a result that is not believed, as megatron-core's tracker file has it."""

    RERUN_DISABLED = "rerun_disabled"
    INITIAL_RUN = "initial_run"
    FIRST_RERUN_NOT_REPRODUCIBLE = "first_rerun_not_reproducible"
    FIRST_RERUN_REPRODUCIBLE = "first_rerun_reproducible"
    SECOND_RERUN_NOT_REPRODUCIBLE = "second_rerun_not_reproducible"
    SECOND_RERUN_REPRODUCIBLE = "second_rerun_reproducible"


class Next(Enum):
    """What a rank does with the step in flight."""

    COMMIT = auto()
    """Apply the update."""
    SKIP = auto()
    """Commit the step without an update."""
    RUN_IN_PLACE = auto()
    """Run the step again as it was."""
    RUN_ELSEWHERE = auto()
    """Compute the share of the replica before this one, and compare."""
    RUN_TO_APPLY = auto()
    """Run the step again, as its gradients are gone, and commit it whatever it gives."""
    GIVE_UP = auto()
    """Leave the step to the controller, and wait for its plan."""

    @property
    def is_a_run(self) -> bool:
        """Whether the step runs once more."""
        return self in (Next.RUN_IN_PLACE, Next.RUN_ELSEWHERE, Next.RUN_TO_APPLY)


class RerunStateError(RuntimeError):
    """An event that the machine's state does not allow: a bug in the caller."""


@dataclass(frozen=True, slots=True)
class Finding:
    """What the machine found out. `replica`: the place of the one that computed wrongly."""

    kind: AnomalyKind
    diagnosis: Diagnosis
    remedy: Remedy
    replica: int | None
    reason: str


@dataclass(frozen=True, slots=True)
class Ruling:
    """What to do next, what the last run said, and what is found out by now."""

    next: Next
    status: RerunValidationStatus | None = None
    finding: Finding | None = None


class RerunMachine:
    """Decides on the steps of one generation, in which there are so many `replicas`.

    `pending_rerun` is what an earlier generation left open. `patience`: finite spikes in a row
    before a rollback. `rounding`: the relative difference that two layouts make; 0 if all replicas
    have the same one.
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
        # The step for which the job ended before.
        self._left_at = (
            pending_rerun.step if pending_rerun is not None and pending_rerun.has_resumed else None
        )
        self._step = 0
        self.forget()

    def forget(self) -> None:
        """Forget the runs of the step in flight."""
        self.state = RerunState.NOT_RUNNING_YET
        self._kind: AnomalyKind | None = None
        self._result: StepResult | None = None
        self._reruns = self._in_a_row = 0
        # Whether the gradients are still those of the step, when it is decided what to do with it.
        self._holds_gradients = False
        self._is_settled = False

    def begin(self, step: int = 0) -> None:
        """The `step` runs, for the first time or again."""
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
                raise RerunStateError(f"a run begins in state {self.state}")

    def judge(
        self,
        result: StepResult,
        anomaly: AnomalyKind | None,
        in_a_row: int = 1,
        is_whole: bool = True,
    ) -> Ruling:
        """The vote gave this `result`, in which this is wrong, if anything.

        `in_a_row`: this step and those right before it, so many in all, were anomalous. Not
        `is_whole`: gradients that were kept of an interrupted attempt are in the result. No run can
        repeat it to the bit, so the next one counts as the first.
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
                raise RerunStateError(f"a vote is held in state {self.state}")

    def compare(
        self, own: Sequence[LocalBatchResult], others: Sequence[LocalBatchResult]
    ) -> Ruling:
        """Each replica's result of its own share, and that of the replica after it."""
        if self.state is not RerunState.RERUNNING_FROM_CHECKPOINT:
            raise RerunStateError(f"replicas are compared in state {self.state}")
        verdict = arbitrate(own, others, self._tolerance)
        if not verdict.disputed:
            return self._accept(
                Diagnosis.CORRECT,
                RerunValidationStatus.SECOND_RERUN_REPRODUCIBLE,
                "another replica computes the same: the data or the model are the cause",
            )
        status = RerunValidationStatus.SECOND_RERUN_NOT_REPRODUCIBLE
        if verdict.replica is None:
            return self._accept(
                Diagnosis.UNDECIDED, status, "replicas disagree, and nothing tells who is wrong"
            )
        reason = "it gives the same result again, and another replica a different one"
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
                # Rounding took the first run over a bound. Other devices would stay below it too,
                # and these would be blamed.
                self.forget()
                return Ruling(Next.COMMIT)
            self._result = result
            return self._ask_others()
        status = RerunValidationStatus.FIRST_RERUN_NOT_REPRODUCIBLE
        if anomaly is None:
            reason = "the step was run again, and gave another result"
            return self._end(Next.COMMIT, status, Diagnosis.TRANSIENT, Remedy.REDO, reason)
        self._result, self._kind = result, anomaly
        self._reruns += 1
        if self._reruns < MOST_RERUNS:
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
        reason = "there is no other replica that could repeat the step, so other devices are to"
        return self._end(Next.GIVE_UP, status, Diagnosis.UNDECIDED, Remedy.REDO, reason)

    def _blame_for_sums(self, status: RerunValidationStatus, replica: int | None) -> Ruling:
        """Replicas have different sums of the gradients again, so it is not what they computed."""
        reason = "replicas have different sums of the gradients, also when the step is run again"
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
        """The step was run again behind a change of generation."""
        self._pending_rerun, self._holds_gradients = None, True
        self._result, self._kind, self._in_a_row = result, anomaly or pending_rerun.kind, in_a_row
        if anomaly is not None and pending_rerun.has_moved:
            status = RerunValidationStatus.SECOND_RERUN_REPRODUCIBLE
            reason = "other devices compute the same: the data or the model are the cause"
            return self._accept(Diagnosis.CORRECT, status, reason)
        if anomaly is not None:
            status = RerunValidationStatus.SECOND_RERUN_REPRODUCIBLE
            reason = "there are no other devices that could repeat the step"
            return self._accept(Diagnosis.UNDECIDED, status, reason)
        status = RerunValidationStatus.SECOND_RERUN_NOT_REPRODUCIBLE
        if pending_rerun.has_moved:
            reason = "in its place another device gives another result"
            return self._end(Next.COMMIT, status, Diagnosis.PERSISTENT, Remedy.FENCE, reason)
        reason = "the step was taken again, and gave another result"
        return self._end(Next.COMMIT, status, Diagnosis.TRANSIENT, Remedy.REDO, reason)

    def _accept(self, diagnosis: Diagnosis, status: RerunValidationStatus, reason: str) -> Ruling:
        """No device is known to be wrong: what then follows is set."""
        assert self._result is not None
        may_apply, policy = self._result.is_applicable, self._settings.on_correct_result
        # A job that was started again for this step would end for it again and again.
        may_exit = self._settings.on_undecided == "exit" and self._step != self._left_at
        if (diagnosis is Diagnosis.UNDECIDED and may_exit) or policy == "halt":
            return self._end(Next.GIVE_UP, status, diagnosis, Remedy.HALT, reason)
        if policy == "rollback" and (not may_apply or self._in_a_row >= self._patience):
            return self._end(Next.GIVE_UP, status, diagnosis, Remedy.ROLLBACK, reason)
        if policy == "skip_batch" or not may_apply:
            return self._end(Next.SKIP, status, diagnosis, Remedy.SKIP, reason)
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
