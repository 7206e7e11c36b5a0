"""The end of a job, which waits for a checkpoint of its last step. This module is pure.

A job that has finished its steps or is asked to stop ends as soon as a checkpoint has its state. If
saving fails or takes too long, the job ends without that checkpoint. It then does not count as
completed, and can resume from an older checkpoint. The job first recovers from any failure that
interrupts the save, because its state would otherwise be lost.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

from everstep.elastic.controller.events import Effect, Finish, Send
from everstep.elastic.controller.phases import Phases, Transition
from everstep.elastic.controller.saves import Saves
from everstep.elastic.protocol.journal.job import LastCheckpointAwaitedEntry
from everstep.elastic.protocol.messages import Stop

FINAL_OUTCOMES = ("halted", "resume_to_disambiguate", "failed_on_result_validation")
"""The job outcomes that do not depend on whether the last checkpoint is saved."""
AWAITED_SECONDS = 5.0
"""The wait after which the journal says that a job is only waiting for its last checkpoint."""


@dataclass(slots=True)
class Ending:
    """The state of a job that ends once its last checkpoint is saved.

    Times are in seconds on the job's clock.
    """

    phases: Phases
    outcome: str
    reason: str
    after: int
    """The step that the job's final checkpoint must be newer than."""
    deadline: float
    """The time at which the job ends even without its final checkpoint."""
    asked_in: int = 0
    """The latest recovery generation whose workers were asked for the final checkpoint, at
    `asked_at`.
    """
    asked_at: float = math.inf
    is_noted: bool = False
    """Whether the journal says that the job is waiting for its final checkpoint."""
    is_urgent: bool = False
    """Whether the job may be killed before its deadline."""

    def advance(
        self,
        saves: Saves,
        committed: int,
        running: int | None,
        timeout_seconds: float,
        now: float,
    ) -> list[Effect]:
        """Request the job's final checkpoint, and end the job once it is saved or cannot be saved.

        `committed` is the latest committed step. `running` is the number of the plan that all
        workers run, or None during a recovery. If the job has no deadline for ending, the save may
        take `timeout_seconds`.
        """
        if saves.holds(self.after) and not saves.holds(committed - 1):
            # That save began before the request, so the workers continued to train.
            self.after, self.asked_in = committed - 1, 0
        if not saves.is_on or saves.holds(self.after):
            return self.end(saves)
        # A recovery has its own time limits.
        is_asked = running == self.asked_in
        waited = now - self.asked_at if is_asked else 0.0
        if now >= self.deadline or (waited >= timeout_seconds and self.deadline == math.inf):
            return self.end(saves, "saving took too long")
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
        """End the job. If its final checkpoint could not be saved, `problem` is the reason."""
        outcome, reason = self.outcome, self.reason
        if problem is not None:
            reason += f"; its last checkpoint could not be saved: {problem}"
            if outcome == "completed":
                # The last steps are lost with the processes.
                outcome = "halted"
        elif saves.holds(self.after) and outcome not in ("completed", *FINAL_OUTCOMES):
            outcome = "saved"
        return end(self.phases, outcome, reason)


def end(phases: Phases, outcome: str, reason: str) -> list[Effect]:
    """End the job."""
    phases.move(Transition.COMPLETE if outcome == "completed" else Transition.HALT)
    return [Send(Stop(reason, outcome)), Finish(outcome, reason)]
