"""The decisions of a worker on Megatron's loop, as a pure state machine from events to actions.

The worker never touches the GPU. For each plan that includes it, it starts a *rank*, a process that
runs the user's script. A new plan ends the rank, because all state that matters is in the agents'
memory (`elastic.snapshots`) or in checkpoints. The worker answers the controller's order to stop as
soon as its rank has exited.

If that order is not urgent, the ranks may first finish and commit their step. They get only
`pause_seconds` for that, because an evaluation or a save may take longer than the controller waits.
An urgent order leaves them `grace_seconds`, in which a command without hooks handles SIGTERM.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import TypeAlias

from everstep.elastic.protocol.messages import Adopt, Quiesce, Quiesced
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.protocol.topology import Member
from everstep.ntp.layout.groups import Coordinate


@dataclass(frozen=True, slots=True)
class RankEnded:
    """The event that the rank, the process that runs the training script, has ended.

    The rank either exited after reporting why, or was killed by its worker. If the rank dies in any
    other way, the worker dies with it, and the agent reports a failure.
    """


@dataclass(frozen=True, slots=True)
class Tick:
    """The event that time has passed."""


@dataclass(frozen=True, slots=True)
class StartRank:
    """The action that forks a process to run the training script. `place` gives its rank."""

    plan: Plan
    place: Coordinate


@dataclass(frozen=True, slots=True)
class PauseRank:
    """The action that asks the training script to exit once all ranks have committed the step."""


@dataclass(frozen=True, slots=True)
class KillRank:
    """Kill the process that runs the training script. `RankEnded` follows."""


Event: TypeAlias = Quiesce | Adopt | RankEnded | Tick
Effect: TypeAlias = StartRank | PauseRank | KillRank | Quiesced
"""The actions that the `Restarts` state machine asks for. A `Quiesced` report among them must be
sent to the agent."""


class Restarts:
    """The state machine that starts and ends the training script's processes on one GPU.

    `now` is a time on the job's clock.
    """

    def __init__(self, member: Member, pause_seconds: float, grace_seconds: float = 0.0) -> None:
        self.has_rank = False
        self._member = member
        self._pause_seconds, self._grace_seconds = pause_seconds, grace_seconds
        self._generation = 0
        """The latest generation that was announced or planned."""
        self._planned = 0
        self._unanswered: int | None = None
        self._next: StartRank | None = None
        self._kill_at: float | None = None

    def handle(self, event: Event, now: float) -> list[Effect]:
        """Handle one event, and return the actions to take, in order."""
        match event:
            case Quiesce(generation, urgent) if generation > self._generation:
                self._generation = self._unanswered = generation
                self._next = None
                seconds = self._grace_seconds if urgent else self._pause_seconds
                if self.has_rank and seconds:
                    self._kill_at = min(self._kill_at or math.inf, now + seconds)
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
