"""What a worker of Megatron's own loop decides, as a pure state machine: events in, effects out.

Such a worker is a standby process that has all imports and never touches the GPU. For each plan
that places it, it forks a *rank*: a process that runs the user's script. A new generation ends that
process, as all state that counts is in the agents' memory (`elastic.snapshots`). So the worker
answers an announcement as soon as its rank is gone, and holds nothing.

An announcement that is not urgent lets the ranks finish their step and commit it first. They get
`pause_seconds` for that: an evaluation or a save may take longer than the controller waits.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TypeAlias

from everstep.elastic.protocol.messages import Adopt, Quiesce, Quiesced
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.protocol.topology import Member
from everstep.ntp.layout.groups import Coordinate


@dataclass(frozen=True, slots=True)
class RankEnded:
    """Event: the rank's process is gone, and had reported why, or was killed by the worker. If it
    dies in any other way, the worker dies with it, and the agent reports a failure."""


@dataclass(frozen=True, slots=True)
class Tick:
    """Event: time passed."""


@dataclass(frozen=True, slots=True)
class StartRank:
    """Effect: fork the process that runs the script at `place` of `plan`."""

    plan: Plan
    place: Coordinate


@dataclass(frozen=True, slots=True)
class PauseRank:
    """Effect: ask the rank to end, together with all others, once their step is committed."""


@dataclass(frozen=True, slots=True)
class KillRank:
    """Effect: kill the rank's process. RankEnded follows."""


Event: TypeAlias = Quiesce | Adopt | RankEnded | Tick
Effect: TypeAlias = StartRank | PauseRank | KillRank | Quiesced
"""A Quiesced is to be sent to the agent."""


class Restarts:
    """The decisions of one worker. `now` is a time of the job's clock."""

    def __init__(self, member: Member, pause_seconds: float) -> None:
        self.has_rank = False
        self._member = member
        self._pause_seconds = pause_seconds
        self._generation = 0
        """The newest one that was announced or planned."""
        self._planned = 0
        self._unanswered: int | None = None
        self._next: StartRank | None = None
        self._kill_at: float | None = None

    def handle(self, event: Event, now: float) -> list[Effect]:
        """Handle one event; returns the effects, in order."""
        match event:
            case Quiesce(generation, urgent) if generation > self._generation:
                self._generation = self._unanswered = generation
                self._next = None
                if self.has_rank and not urgent:
                    self._kill_at = self._kill_at or now + self._pause_seconds
                    return [PauseRank()]
            case Adopt(plan) if plan.generation >= max(self._generation, self._planned + 1):
                self._generation = self._planned = plan.generation
                places = (place for place, member in plan.placement if member == self._member)
                self._next = next((StartRank(plan, place) for place in places), None)
            case RankEnded():
                self.has_rank, self._kill_at = False, None
            case Tick() if self._kill_at is not None and now >= self._kill_at:
                self._kill_at = None
            case _:
                return []
        return [KillRank()] if self.has_rank else self._without_rank(now)

    def _without_rank(self, now: float) -> list[Effect]:
        effects: list[Effect] = []
        if self._unanswered is not None:
            effects.append(Quiesced(self._unanswered, self._member, None, False, now))
        if self._next is not None:
            effects.append(self._next)
            self.has_rank = True
        self._unanswered = self._next = None
        return effects
