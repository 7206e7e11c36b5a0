"""The phases of a job, and the moves between them.

Pure. `NEXT` names the phase that each move leads to; any other move is a ProtocolError. One event
may cause several moves: a report of the last worker may end two parts of adopting a plan, and an
announcement for which no worker has to stop is planned at once.
"""

from enum import StrEnum


class Phase(StrEnum):
    """Phases of a job.

    QUIESCING: a generation is announced; each worker of the newest plan stops and reports its state
    REBUILDING: the plan of the generation is published; its workers create their process groups
    RESHARDING: all workers have their groups; shards move
    RESUMING: all workers hold their shards; the first step is under way
    RUNNING: all workers run steps of this generation
    COMPLETED: every worker committed the last step
    HALTED: the job was stopped, or cannot go on; the journal says why
    """

    QUIESCING = "quiescing"
    REBUILDING = "rebuilding"
    RESHARDING = "resharding"
    RESUMING = "resuming"
    RUNNING = "running"
    COMPLETED = "completed"
    HALTED = "halted"


class Transition(StrEnum):
    """What ends a phase: a decision of the controller, or a part of adopting a plan that all
    workers have finished, named as in `RecoveryPhase`."""

    ANNOUNCE = "announce"
    PLAN = "plan"
    REBUILD = "rebuild"
    RESHARD = "reshard"
    RESUME = "resume"
    COMPLETE = "complete"
    HALT = "halt"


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
    """An event or a move that the job's phase does not allow: a bug, or a foreign message."""


class Phases:
    """The `current` phase of a job, and the one in which the newest event found it (`at_event`).

    `is_interrupted`: that event has announced a generation or ended the job, so what it would do in
    the phase that it found is not to be done any more.
    """

    def __init__(self) -> None:
        self.current = Phase.QUIESCING
        self.begin_event()

    def begin_event(self) -> None:
        """The next event is handled."""
        self.at_event = self.current
        self.is_interrupted = False

    def move(self, move: Transition) -> None:
        """Enter the phase that `move` leads to. Raises ProtocolError if there is none."""
        if move not in NEXT[self.current]:
            raise ProtocolError(f"{move} in phase {self.current}")
        self.current = NEXT[self.current][move]
        self.is_interrupted |= move in _AT_ANY_TIME
