"""The level of protection of a job, and why it is not higher. Pure.

Nothing stores a level. It follows from the obstacles that the read of the script has found, and
from the running job's bans. Each is a clause that fits after "because", and may have its own
remedy after "; ".
"""

from __future__ import annotations

from collections.abc import Iterable
from enum import StrEnum
from typing import Final

import msgspec

from everstep.elastic.planning.explain import explaining_guests
from everstep.elastic.protocol.bans import REPORT_BUG, Ban, Source, Subject
from everstep.elastic.protocol.journal.job import RestartEntry, StartEntry


class Level(StrEnum):
    """What a job does about a failure, from the least to the most."""

    RESTARTS = "restarts"
    SNAPSHOTS = "snapshots"
    FEWER_REPLICAS = "fewer_replicas"
    REDUCED_TP = "reduced_tp"

    @property
    def height(self) -> int:
        """The number of levels below this one."""
        return tuple(Level).index(self)


_DESCRIPTIONS: Final = {
    Level.RESTARTS: "restarts (a failure costs every iteration that no checkpoint has)",
    Level.SNAPSHOTS: "snapshots (a failure costs few iterations, but a lost GPU needs a spare)",
    Level.FEWER_REPLICAS: (
        "fewer replicas (a lost GPU costs few iterations, and its replica is dropped)"
    ),
    Level.REDUCED_TP: "reduced TP (a lost GPU costs few iterations, and its replica can continue)",
}


class Protection(msgspec.Struct, frozen=True):
    """A job's level, with the reason and the remedy unless it is the highest."""

    level: Level
    why_not_higher: str | None = None
    remedy: str | None = None

    @property
    def description(self) -> str:
        """The level with what it means, followed by the reason and the remedy."""
        text = f"{_DESCRIPTIONS[self.level]}."
        if self.why_not_higher:
            text += f" It is not higher because {self.why_not_higher}. To raise it, {self.remedy}."
        return text

    def __str__(self) -> str:
        return explaining_guests(f"Level of protection: {self.description}")


class Obstacles(msgspec.Struct, frozen=True, omit_defaults=True):
    """The reason why a job lacks each of these, or "" if it has it."""

    hooks: str = ""
    snapshots: str = ""
    fewer_replicas: str = ""
    reduced_tp: str = ""

    @classmethod
    def at(cls, start: StartEntry | RestartEntry) -> Obstacles | None:
        """Return those at a job's start, or None in an older journal."""
        return None if start.obstacles is msgspec.UNSET else msgspec.convert(start.obstacles, cls)

    def after(self, bans: Iterable[Ban]) -> Obstacles:
        """Add the bans that lower the level."""
        found = {ban.subject: ban.explanation for ban in bans}
        return Obstacles(
            self.hooks,
            found.get(Subject.SNAPSHOTS, self.snapshots),
            found.get(Subject.FEWER_REPLICAS, self.fewer_replicas),
            found.get(Subject.REDUCED_TP, self.reduced_tp),
        )

    @property
    def protection(self) -> Protection:
        """The level below the first obstacle."""
        above = self.hooks or self.snapshots, self.fewer_replicas, self.reduced_tp
        for level, obstacle in zip(Level, above, strict=False):
            if obstacle:
                why, _, remedy = obstacle.rstrip(".").rpartition("; ")
                if not why:
                    why = remedy
                    remedy = "change that, and start the job again"
                return Protection(level, why, remedy)
        return Protection(Level.REDUCED_TP)


def lost_to_bugs(protection: Protection | None, bans: Iterable[Ban]) -> list[str]:
    """Return what a job does without because of a known or suspected bug of everstep's."""
    lost = [ban.what for ban in bans if ban.source is Source.BUG]
    if lost or protection is None or protection.level is not Level.RESTARTS:
        return lost
    return ["hooks and snapshots"] if (protection.remedy or "").endswith(REPORT_BUG) else []


def has_hooks(start: StartEntry | RestartEntry) -> bool:
    """Return whether everstep sees the steps of the job that this journal entry starts."""
    return not (Obstacles.at(start) or Obstacles()).hooks
