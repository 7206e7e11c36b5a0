"""Decides when a step is rerun, and what happens if no GPU is to blame. This module is pure."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from everstep.elastic.config.numerics import RerunConfig
from everstep.elastic.protocol.anomalies import Diagnosis, Remedy, WrongRun
from everstep.ntp.layout.ranges import Range
from everstep.trainer.megatron_loop.reruns.diagnosis import NOT_FINITE, RerunVerdict
from everstep.trainer.numerics.backoff import CLEAR_RISE, HUGE_RISE, LARGE_RISE
from everstep.trainer.numerics.loss_curve import Reading
from everstep.trainer.numerics.policy import remedy_for

_REPEAT: Final = RerunVerdict(Diagnosis.UNDECIDED, Remedy.REDO, (), "the step is repeated")


@dataclass(frozen=True)
class Policy:
    """The user's choices. `skipped` has the steps that the job has decided to skip so far."""

    settings: RerunConfig
    patience: int
    skipped: Sequence[Range] = ()

    def covers(self, reading: Reading) -> bool:
        """Return whether the user has chosen what happens to such a step if the data is the cause.

        Any other step is trained on, as under torchrun. Its rerun only looks for a faulty GPU.
        """
        if not self.settings.has_policy:
            return False
        if reading.kind in NOT_FINITE or reading.in_a_row == 1:
            return True
        return reading.in_a_row > 1 and self.settings.on_correct_result == "rollback"

    def at_first_sight(
        self, reading: Reading, *, can_repeat: bool, is_suspect: bool = False
    ) -> RerunVerdict | None:
        """Return why the ranks must abandon a step that has run once, or None to keep it.

        `is_suspect` says that more than its size speaks against the result.
        """
        if reading.kind is None:
            return None
        can_repeat = can_repeat and self.settings.enabled
        threshold = LARGE_RISE if self.settings.has_policy or is_suspect else HUGE_RISE
        if can_repeat and reading.unexplained_rise >= threshold:
            return _REPEAT
        return self._as_chosen(reading, can_repeat=can_repeat) if self.covers(reading) else None

    def in_rerun(self, reading: Reading, earlier: WrongRun) -> Reading:
        """Judge a repeated step by the threshold that has caused its rerun.

        Without a policy that was a large rise, which a small spike of the data does not repeat.
        """
        if self.settings.has_policy or reading.kind in NOT_FINITE:
            return reading
        if max(reading.rise) < CLEAR_RISE:
            # The earlier run may itself have been only just above that line.
            pairs = (reading.point.loss, earlier.loss), (reading.point.grad_norm, earlier.grad_norm)
            is_near = [before < CLEAR_RISE * now for now, before in pairs if before > 0]
            return reading._replace(kind=None, is_borderline=bool(is_near) and all(is_near))
        return reading._replace(is_borderline=reading.kind is None)

    def after_rerun(self, found: RerunVerdict, reading: Reading) -> RerunVerdict:
        """Like `applied_to`, for a repeated step that has passed Megatron's own checks."""
        if self.covers(reading):
            may_apply = reading.kind not in NOT_FINITE
            step = reading.point.step
            return self.applied_to(found, step, may_apply=may_apply, in_a_row=reading.in_a_row)
        if found.remedy is not Remedy.HALT or (reading.kind and reading.point.ruins_weights):
            return found
        return found._replace(remedy=Remedy.CONTINUE, suspects=())

    def _as_chosen(self, reading: Reading, *, can_repeat: bool) -> RerunVerdict | None:
        step = reading.point.step
        is_finite = reading.kind not in NOT_FINITE
        if is_finite and reading.in_a_row > 1:
            diagnosis = Diagnosis.CORRECT
            reason = f"the spike has lasted since iteration {reading.first + 1}"
        elif is_finite and self._skips_before(step):
            diagnosis = Diagnosis.CORRECT
            reason = "the spike goes on after a skipped iteration"
        elif can_repeat:
            return _REPEAT
        elif not self.settings.enabled:
            diagnosis = Diagnosis.UNDECIDED
            reason = "reruns are off (rerun.enabled)"
        else:
            diagnosis = Diagnosis.UNDECIDED
            reason = "there is no snapshot to repeat the step from"
        found = RerunVerdict(diagnosis, Remedy.HALT, (), reason)
        found = self.applied_to(found, step, may_apply=is_finite, in_a_row=reading.in_a_row)
        return found if found.stops_ranks else None

    def applied_to(
        self, found: RerunVerdict, step: int, *, may_apply: bool, in_a_row: int = 1
    ) -> RerunVerdict:
        """Replace a halt, with which a diagnosis ends if it blames no GPU, by the user's choice."""
        settings = self.settings
        if found.remedy is not Remedy.HALT or not (may_apply or settings.on_correct_result):
            return found
        remedy = remedy_for(
            settings,
            is_undecided=found.diagnosis is Diagnosis.UNDECIDED,
            may_apply=may_apply,
            has_lasted=in_a_row >= self.patience,
        )
        reason = found.reason
        if remedy is Remedy.SKIP and (skips := self._skips_before(step)) >= settings.max_skips:
            remedy = Remedy.CONTINUE if may_apply else Remedy.HALT
            reason += f"; the {skips} iterations before it were skipped already (rerun.max_skips)"
        return RerunVerdict(
            found.diagnosis, remedy, found.suspects if remedy is Remedy.HALT else (), reason
        )

    def _skips_before(self, step: int) -> int:
        return next((len(part) for part in self.skipped if part.stop == step), 0)
