"""The end of a job, which waits for a checkpoint of its last step.

Pure. A job that has all its steps, or is asked to stop, ends as soon as a checkpoint has its state.
It ends without one if that cannot be saved, or takes too long; then it is not completed, and may go
on from an older one. Whatever interrupts the save is recovered from first, as the state would be
lost with the job.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

from everstep.elastic.controller.events import Effect, Finish, Send
from everstep.elastic.controller.phases import Phases, Transition
from everstep.elastic.controller.saves import Saves
from everstep.elastic.protocol.journal.job import LastCheckpointAwaitedEntry
from everstep.elastic.protocol.messages import Stop

SAYS_MORE = ("halted", "resume_to_disambiguate", "failed_on_result_validation")
"""Outcomes that a job has with or without a last checkpoint."""
AWAITED_SECONDS = 5.0
"""After so long the journal says that a job only waits for its last checkpoint."""


@dataclass(slots=True)
class Ending:
    """The job is to end, with a checkpoint of a step behind `after`; at `deadline` without it.

    `asked_in` is the newest generation whose workers were asked for it, at `asked_at`; `is_noted`:
    the journal says that the job waits for it. Times are those of the job's clock, in seconds.
    """

    phases: Phases
    outcome: str
    reason: str
    after: int
    deadline: float
    asked_in: int = 0
    asked_at: float = math.inf
    is_noted: bool = False

    def advance(
        self,
        saves: Saves,
        committed: int,
        running: int | None,
        timeout_seconds: float,
        now: float,
    ) -> list[Effect]:
        """Ask for the checkpoint, and end the job when it is complete, or cannot be.

        `committed` is the newest committed step, and `running` the generation that all workers run;
        None while they recover. Without a deadline they have `timeout_seconds` for the save.
        """
        if saves.holds(self.after) and not saves.holds(committed - 1):
            # That save had begun before the workers were asked for one, so they went on.
            self.after, self.asked_in = committed - 1, 0
        if not saves.is_on or saves.holds(self.after):
            return self.end(saves)
        # How long a recovery may take has its own limits.
        is_asked = running == self.asked_in
        waited = now - self.asked_at if is_asked else 0.0
        if now >= self.deadline or (waited >= timeout_seconds and self.deadline == math.inf):
            return self.end(saves, "that took too long")
        failure = saves.failure(self.after)
        if failure is not None and saves.fails_often:
            return self.end(saves, failure)
        if failure is not None and running is not None:
            self.asked_in, self.asked_at = running, now
            return [saves.ask_again(self.reason, now)]
        if waited > AWAITED_SECONDS and not self.is_noted:
            self.is_noted = True
            return [LastCheckpointAwaitedEntry(reason=self.reason)]
        if is_asked or running is None:
            return []
        self.asked_in, self.asked_at = running, now
        return [saves.ask(self.after, self.reason, now, last=True)]

    def end(self, saves: Saves, problem: str | None = None) -> list[Effect]:
        """End the job; `problem`: why its last checkpoint is not complete."""
        outcome, reason = self.outcome, self.reason
        if problem is not None:
            reason += f"; its last checkpoint could not be saved: {problem}"
            if outcome == "completed":
                # The last steps are lost with the processes.
                outcome = "halted"
        elif saves.holds(self.after) and outcome not in ("completed", *SAYS_MORE):
            outcome = "saved"
        return end(self.phases, outcome, reason)


def end(phases: Phases, outcome: str, reason: str) -> list[Effect]:
    """End the job."""
    phases.move(Transition.COMPLETE if outcome == "completed" else Transition.HALT)
    return [Send(Stop(reason, outcome)), Finish(outcome, reason)]
