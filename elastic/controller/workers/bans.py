"""What a job does without for now, whoever has found the reason. This module is pure.

The failure policy stores these bans in its record, and ends them when their time is up.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Sequence
from typing import Final

from msgspec.structs import replace

from everstep.elastic.controller.workers.membership import Membership
from everstep.elastic.protocol.attempts import FailureRecord
from everstep.elastic.protocol.bans import Ban, Source, Subject
from everstep.health.events import DeviceId

DAY: Final = 24 * 3600.0
GROWTH: Final = 4
"""The factor by which a ban is usually longer than the last one of its subject."""


def grown(first: float, factor: float, times: int, most: float) -> float:
    """Return `first` after it has grown so many `times`, up to `most`."""
    # The exponent is limited, because a float would overflow.
    return min(first * factor ** min(max(times, 0), 64), most)


def timed(
    ban: Ban, earlier: Iterable[Ban], seconds: float, now: float, growth: int = GROWTH
) -> Ban:
    """Make `ban` last `seconds`, and longer the more often its subject was banned `earlier`."""
    before = max((old.times for old in earlier if old.overlaps(ban)), default=0)
    return replace(ban, times=before + 1, until=now + grown(seconds, growth, before, DAY))


def banned_gpus(bans: Iterable[Ban]) -> frozenset[DeviceId]:
    """Return the GPUs that any of the `bans` covers."""
    return frozenset(DeviceId.parse(name) for ban in bans for name in ban.devices)


class Bans:
    """The bans that are `active`, and those that have recently `expired`."""

    def __init__(self, record: FailureRecord, members: Membership) -> None:
        self.active = record.bans
        self.expired = record.expired
        self._members = members

    def of(self, subject: Subject) -> Ban | None:
        """Return the newest ban of `subject` that is in force."""
        return next((ban for ban in reversed(self.active) if ban.subject is subject), None)

    def gpus(self, source: Source) -> frozenset[DeviceId]:
        """Return the GPUs that are banned on this kind of evidence."""
        return banned_gpus(ban for ban in self.active if ban.source is source)

    def features(self) -> dict[str, str]:
        """Return the features that the ranks must not use, with the reasons."""
        return {ban.feature: ban.explanation for ban in self.active if ban.feature}

    def add(self, ban: Ban) -> None:
        """Put a ban into force, in place of those that it covers."""
        self.forget(lambda old: old.overlaps(ban) and set(old.devices) <= set(ban.devices))
        self.active += (ban,)
        self._members.reconsider()

    def lift(self, ban: Ban) -> None:
        """Withdraw a ban that new evidence has refuted."""
        self.forget(lambda it: it == ban)
        self._members.reconsider()

    def forget(self, is_void: Callable[[Ban], bool]) -> None:
        """Drop bans as if they had never been imposed."""
        self.active = tuple(ban for ban in self.active if not is_void(ban))
        self.expired = tuple(ban for ban in self.expired if not is_void(ban))

    def forgive(self, subjects: Container[Subject], generations: Container[int]) -> None:
        """Withdraw the bans of `subjects` that the failures of these plans led to."""
        self.forget(
            lambda ban: (
                ban.source is Source.FAILURES
                and ban.subject in subjects
                and ban.generation in generations
            )
        )

    def expire(self, over: Sequence[Ban]) -> None:
        """End these bans, and remember them so that the next ones last longer."""
        self.active = tuple(ban for ban in self.active if ban not in over)
        self.expired += tuple(over)

    def count_recovery(self) -> None:
        """Use up one recovery of each ban that counts them."""
        self.active = tuple(
            replace(ban, recoveries=ban.recoveries - 1) if ban.recoveries else ban
            for ban in self.active
        )
        self.expire([ban for ban in self.active if ban.recoveries == 0])
