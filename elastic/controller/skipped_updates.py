"""Steps whose updates were skipped, because loss or gradients were not finite.

Pure. All ranks skip such an update alike, and report it with the step's figures. One is no reason
to stop; a model that gets no update any more has diverged, and more steps bring nothing. Whoever
decides what to do about it finds here how many steps in a row it were.
"""

from __future__ import annotations

from everstep.elastic.protocol.journal.journaled import Journaled
from everstep.elastic.protocol.journal.training import NonFiniteEntry
from everstep.elastic.protocol.messages import StepDone


class SkippedUpdates:
    """`in_a_row` are the steps behind the newest one that had an update, in order."""

    def __init__(self) -> None:
        self._newest_update = -1
        self._skipped: set[int] = set()

    @property
    def in_a_row(self) -> tuple[int, ...]:
        """The newest steps, if none of them had an update."""
        return tuple(sorted(self._skipped))

    def record(self, report: StepDone) -> None:
        """A rank committed a step. Ranks report in any order, and all report the same."""
        if report.step <= self._newest_update:
            return
        if report.figures.update_skipped:
            self._skipped.add(report.step)
        else:
            self._newest_update = report.step
            self._skipped = {step for step in self._skipped if step > report.step}

    def discard_steps(self, step: int) -> None:
        """The job goes back: `step` and all after it are taken again."""
        self._newest_update = min(self._newest_update, step - 1)
        self._skipped = {skipped for skipped in self._skipped if skipped < step}

    def take_over(self, journaled: Journaled, newest: int) -> None:
        """Go on from a journal with these entries, now that step `newest` was committed last.

        Where the journal does not reach up to that step, nothing is known of it, and the row begins
        anew.
        """
        step = newest
        while step >= 0 and NonFiniteEntry(step=step) in journaled:
            self._skipped.add(step)
            step -= 1
        self._newest_update = step
