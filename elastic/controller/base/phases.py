"""The phases of a job, and the transitions between them. This module is pure.

`NEXT` names the phase that each transition leads to, and any other transition is a ProtocolError.
One event may cause several transitions. For example, the last worker's report may end two phases of
a recovery, and a recovery in which no worker has to stop gets its plan at once.
"""

from enum import StrEnum

from everstep.elastic.protocol.messages import StopRequested
from everstep.elastic.protocol.messages.requests import StoppedBy


class Phase(StrEnum):
    """The phases of a job.

    QUIESCING: A generation is announced. The workers stop, and their agents list their snapshots.
    REBUILDING: The generation's plan is published. The ranks build their groups and model.
    RESHARDING: All ranks have their model, and load the training state.
    RESUMING: All ranks have their state, and prepare the first step.
    RUNNING: All workers are training in this generation.
    COMPLETED: The script has finished.
    HALTED: The job was stopped or cannot continue. The journal gives the reason.
    """

    QUIESCING = "quiescing"
    REBUILDING = "rebuilding"
    RESHARDING = "resharding"
    RESUMING = "resuming"
    RUNNING = "running"
    COMPLETED = "completed"
    HALTED = "halted"


class Transition(StrEnum):
    """A transition of the controller's state machine from one phase of a job to the next.

    The cause is either a decision of the controller, or that all workers finished a recovery phase.
    """

    ANNOUNCE = "announce"
    PLAN = "plan"
    REBUILD = "rebuild"
    RESHARD = "reshard"
    RESUME = "resume"
    COMPLETE = "complete"
    HALT = "halt"


ADOPTING = (Phase.REBUILDING, Phase.RESHARDING, Phase.RESUMING)
OVER = (Phase.COMPLETED, Phase.HALTED)

_AT_ANY_TIME = {
    Transition.ANNOUNCE: Phase.QUIESCING,
    Transition.COMPLETE: Phase.COMPLETED,
    Transition.HALT: Phase.HALTED,
}

NEXT: dict[Phase, dict[Transition, Phase]] = {
    Phase.QUIESCING: {Transition.PLAN: Phase.REBUILDING, **_AT_ANY_TIME},
    Phase.REBUILDING: {Transition.REBUILD: Phase.RESHARDING, **_AT_ANY_TIME},
    Phase.RESHARDING: {Transition.RESHARD: Phase.RESUMING, **_AT_ANY_TIME},
    Phase.RESUMING: {Transition.RESUME: Phase.RUNNING, **_AT_ANY_TIME},
    Phase.RUNNING: _AT_ANY_TIME,
    Phase.COMPLETED: {},
    Phase.HALTED: {},
}


class ProtocolError(RuntimeError):
    """An event or transition that the job's phase forbids, due to a bug or a stray message."""


class Phases:
    """The tracker of a job's phase, such as running or rebuilding.

    `current` is the phase now, and `at_event` is the phase when the latest event arrived.
    `is_interrupted` is true if handling that event has started a change of plan or ended the job.
    The event's handler must then skip the rest of its work.
    """

    def __init__(self) -> None:
        self.current = Phase.QUIESCING
        self.stopped_by: StoppedBy | None = None
        """How a user has asked for the job's end, whichever way the job then gets there."""
        self.is_plain_stop = False
        """Whether the latest request of a user was `everstep stop` without options."""
        self.begin_event()

    def record_stop(self, stopped_by: StoppedBy | None) -> None:
        """Record a request to end the job. One that no user has made changes nothing."""
        self.stopped_by = stopped_by or self.stopped_by

    def record_request(self, request: StopRequested) -> None:
        """Record who has asked for the job's end, and in which way."""
        self.record_stop(request.stopped_by)
        if request.stopped_by is not None:
            self.is_plain_stop = request.is_plain

    def begin_event(self) -> None:
        """Remember the phase in which this event arrived."""
        self.at_event = self.current
        self.is_interrupted = False

    def move(self, move: Transition) -> None:
        """Apply the transition `move` to the job's phase, such as from resuming to running.

        Raises ProtocolError if the current phase does not allow the transition.
        """
        if move not in NEXT[self.current]:
            raise ProtocolError(f"The transition {move} is not allowed in phase {self.current}.")
        self.current = NEXT[self.current][move]
        self.is_interrupted |= move in _AT_ANY_TIME
