"""The state of a job that is about to end, and the end itself. This module is pure."""

from __future__ import annotations

import math
from dataclasses import dataclass

from everstep.elastic.controller.base.events import Effect, Finish, Send
from everstep.elastic.controller.base.phases import Phases, Transition
from everstep.elastic.protocol.messages import Relaunch, Stop

FINAL_OUTCOMES = ("halted", "resume_to_disambiguate", "failed_on_result_validation")
"""The job outcomes that do not depend on whether the last checkpoint is saved."""


@dataclass(slots=True)
class Ending:
    """The state of a job that ends once its last checkpoint is saved.

    Times are in seconds on the job's clock.
    """

    outcome: str
    reason: str
    deadline: float
    """The time at which the job ends even without its final checkpoint."""
    asked_in: int = 0
    """The latest recovery generation whose workers were asked for the final checkpoint, at
    `asked_at`.
    """
    asked_at: float = math.inf
    is_urgent: bool = False
    """Whether the job may be killed before its deadline."""

    def record_request(self, generation: int, at: float) -> None:
        """Record that the workers of `generation` were asked for the final checkpoint."""
        self.asked_in = generation
        self.asked_at = at


def end(
    phases: Phases,
    outcome: str,
    reason: str,
    *,
    saves_snapshots: bool = False,
    relaunch: Relaunch | None = None,
) -> list[Effect]:
    """End the job."""
    if phases.is_plain_stop and outcome != "completed":
        # A script that requeues the job after `saved` (exit code 18) must not undo this stop.
        reason += "; the job saved before it ended" if outcome == "saved" else ""
        outcome = "interrupted"
    phases.move(Transition.COMPLETE if outcome == "completed" else Transition.HALT)
    stop = Stop(reason, outcome, saves_snapshots, phases.stopped_by, relaunch)
    return [Send(stop), Finish.of(stop)]
