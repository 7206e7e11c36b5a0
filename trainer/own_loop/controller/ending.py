"""The end of a job on everstep's loop, which waits for a last checkpoint. This module is pure.

A job that has finished its steps or is asked to stop ends as soon as a checkpoint has its state. If
saving fails or takes too long, the job ends without that checkpoint. It then does not count as
completed, and can resume from an older checkpoint. The job first recovers from any failure that
interrupts the save, because its state would otherwise be lost.
"""

from __future__ import annotations

import math

from everstep.elastic.controller.ending import FINAL_OUTCOMES, Ending, end
from everstep.elastic.controller.events import Effect
from everstep.elastic.controller.saves import SaveTracker
from everstep.elastic.protocol.journal.job import LastCheckpointAwaitedEntry

AWAITED_SECONDS = 5.0
"""The wait after which the journal says that a job is only waiting for its last checkpoint."""


def advance_ending(
    ending: Ending,
    saves: SaveTracker,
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
    if saves.holds(ending.after) and not saves.holds(committed - 1):
        # That save began before the request, so the workers continued to train.
        ending.after, ending.asked_in = committed - 1, 0
    if not saves.is_on or saves.holds(ending.after):
        return finish_ending(ending, saves)
    # A recovery has its own time limits.
    is_asked = running == ending.asked_in
    waited = now - ending.asked_at if is_asked else 0.0
    if now >= ending.deadline or (waited >= timeout_seconds and ending.deadline == math.inf):
        return finish_ending(ending, saves, "saving took too long")
    failure = saves.failure(ending.after)
    if failure is not None and saves.fails_often:
        return finish_ending(ending, saves, failure)
    if failure is not None and running is not None:
        ending.asked_in, ending.asked_at = running, now
        return [saves.ask_again(ending.reason, now)]
    if waited > AWAITED_SECONDS and not ending.is_noted:
        ending.is_noted = True
        return [LastCheckpointAwaitedEntry(reason=ending.reason)]
    if is_asked or running is None:
        return []
    ending.asked_in, ending.asked_at = running, now
    return [saves.ask(ending.after, ending.reason, now, last=True)]


def finish_ending(ending: Ending, saves: SaveTracker, problem: str | None = None) -> list[Effect]:
    """End the job. If its final checkpoint could not be saved, `problem` is the reason."""
    outcome, reason = ending.outcome, ending.reason
    if problem is not None:
        reason += f"; its last checkpoint could not be saved: {problem}"
        if outcome == "completed":
            # The last steps are lost with the processes.
            outcome = "halted"
    elif saves.holds(ending.after) and outcome not in ("completed", *FINAL_OUTCOMES):
        outcome = "saved"
    return end(ending.phases, outcome, reason)
