"""The steps whose optimizer update was skipped because the loss or gradients were not finite.

This module is pure. All ranks skip the same updates, and report that in the step's metrics. One
skipped update is no reason to stop, but a model that gets no more updates has diverged. This module
counts the skipped updates in a row, and the job decides when to halt.
"""

from __future__ import annotations

from everstep.elastic.protocol.journal.journaled import Journaled
from everstep.elastic.protocol.journal.training import NonFiniteEntry
from everstep.elastic.protocol.messages import StepDone


class SkippedUpdates:
    """The skipped optimizer updates since the latest step that updated the weights."""

    def __init__(self) -> None:
        self._newest_update = -1
        self._skipped: set[int] = set()

    @property
    def in_a_row(self) -> tuple[int, ...]:
        """The steps skipped since the latest optimizer update, in order."""
        return tuple(sorted(self._skipped))

    def record(self, report: StepDone) -> None:
        """Record a rank's committed step. Ranks report the same result, in any order."""
        if report.step <= self._newest_update:
            return
        if report.step_metrics.update_skipped:
            self._skipped.add(report.step)
        else:
            self._newest_update = report.step
            self._skipped = {step for step in self._skipped if step > report.step}

    def discard_steps(self, step: int) -> None:
        """Forget `step` and all later steps, which the job repeats after a rollback."""
        self._newest_update = min(self._newest_update, step - 1)
        self._skipped = {skipped for skipped in self._skipped if skipped < step}

    def take_over(self, journaled: Journaled, newest: int) -> None:
        """Restore the skipped steps from the journal. `newest` is the last committed step.

        If the journal does not reach that step, the count starts again from zero.
        """
        step = newest
        while step >= 0 and NonFiniteEntry(step=step) in journaled:
            self._skipped.add(step)
            step -= 1
        self._newest_update = step
