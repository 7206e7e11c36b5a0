"""Decides when the ranks abandon a step, and what follows if no GPU is to blame. It is pure."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from everstep.elastic.config.numerics import RerunConfig
from everstep.elastic.protocol.anomalies import Diagnosis, Remedy
from everstep.ntp.layout.ranges import Range
from everstep.trainer.features.numerics.diagnosis import NOT_FINITE, RerunVerdict
from everstep.trainer.features.numerics.judging.loss_curve import Reading

_REPEAT: Final = RerunVerdict(Diagnosis.UNDECIDED, Remedy.REDO, (), "the step is repeated")


@dataclass(frozen=True)
class Policy:
    """The user's choices. `skipped` has the steps that the job has decided to skip so far."""

    settings: RerunConfig
    patience: int
    skipped: Sequence[Range] = ()

    def covers(self, reading: Reading) -> bool:
        """Return whether the user has chosen what happens to such a step if the data is the cause.

        Any other step is trained on, as under torchrun.
        """
        if not self.settings.has_policy:
            return False
        if reading.kind in NOT_FINITE or reading.in_a_row == 1:
            return True
        return reading.in_a_row > 1 and self.settings.on_correct_result == "rollback"

    def at_first_sight(
        self, reading: Reading, *, can_repeat: bool, replayed: RerunVerdict | None = None
    ) -> RerunVerdict | None:
        """Return why the ranks must abandon a step, or None to keep it.

        `replayed` is what its replays have found, if it had any.
        """
        if reading.kind is None:
            return None
        is_finite = reading.kind not in NOT_FINITE
        is_covered = self.covers(reading)
        # A rerun starts the script again, so it is only for a step that cannot be trained on.
        is_lost = reading.point.ruins_weights or (is_covered and not is_finite)
        if is_lost and can_repeat and self.settings.enabled:
            return _REPEAT
        if not is_covered:
            return None
        found = (replayed or self._unexamined(reading))._replace(remedy=Remedy.HALT)
        step = reading.point.step
        found = self.applied_to(found, step, may_apply=is_finite, in_a_row=reading.in_a_row)
        return found if found.stops_ranks else None

    def _unexamined(self, reading: Reading) -> RerunVerdict:
        """Return what is known of a step that has run only once."""
        diagnosis = Diagnosis.UNDECIDED
        if reading.kind not in NOT_FINITE and reading.in_a_row > 1:
            diagnosis = Diagnosis.CORRECT
            reason = f"the spike has lasted since iteration {reading.first + 1}"
        elif not self.settings.enabled:
            reason = "reruns are off (rerun.enabled)"
        elif reading.kind in NOT_FINITE:
            reason = "there is no snapshot to repeat the step from"
        else:
            reason = "it was not replayed"
        return RerunVerdict(diagnosis, Remedy.HALT, (), reason)

    def after_rerun(self, found: RerunVerdict, reading: Reading) -> RerunVerdict:
        """Like `applied_to`, for a repeated step that has passed Megatron's own checks.

        A finite result is left to `at_first_sight`, like that of any other step.
        """
        step = reading.point.step
        if reading.kind in NOT_FINITE and (self.settings.has_policy or reading.point.ruins_weights):
            return self.applied_to(found, step, may_apply=False)
        if found.remedy is not Remedy.HALT:
            return found
        return found._replace(remedy=Remedy.CONTINUE, suspects=())

    def applied_to(
        self, found: RerunVerdict, step: int, *, may_apply: bool, in_a_row: int = 1
    ) -> RerunVerdict:
        """Replace a halt, with which a diagnosis ends if it blames no GPU, by the user's choice.

        `may_apply` says that the step's update is usable, as that of a NaN is not.
        """
        settings = self.settings
        if found.remedy is not Remedy.HALT or not (may_apply or settings.on_correct_result):
            return found
        policy = settings.on_correct_result
        is_undecided = found.diagnosis is Diagnosis.UNDECIDED and not may_apply
        if policy == "halt" or (is_undecided and settings.on_undecided == "exit"):
            remedy = Remedy.HALT
        elif policy == "rollback" and (in_a_row >= self.patience or not may_apply):
            remedy = Remedy.ROLLBACK
        elif policy == "skip_batch" or not may_apply:
            remedy = Remedy.SKIP
        else:
            remedy = Remedy.CONTINUE
        reason = found.reason
        if remedy is Remedy.SKIP and (skips := self._skips_before(step)) >= settings.max_skips:
            remedy = Remedy.CONTINUE if may_apply else Remedy.HALT
            reason += f"; the {skips} iterations before it were skipped already (rerun.max_skips)"
        return RerunVerdict(
            found.diagnosis, remedy, found.suspects if remedy is Remedy.HALT else (), reason
        )

    def _skips_before(self, step: int) -> int:
        return next((len(part) for part in self.skipped if part.stop == step), 0)
