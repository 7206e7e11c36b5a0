"""Decides what the replays of a step say about its NaN or spike. This module is pure.

A replay computes the step's passes again on the same GPUs, with every matrix product checked. Each
rank compares its own readings, which are its outputs and the norms of its gradient buckets, and the
worst comparison on any rank counts. The first row of the table that applies gives the verdict.
Replays that merely lack a finite spike prove nothing: the script may have set something for its
own call of the model, such as a hook.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from enum import Enum
from typing import Final, NamedTuple

from everstep.elastic.protocol.proofs import ENOUGH_PROOFS

REPLAYS: Final = 2
MOST_REPLAYS: Final = 4
"""A GPU that often errs may spoil a replay too, and more of them can still outvote it."""
SAME_SPIKE: Final = math.log(2)
"""The distance below which a replay has had the first run's spike, whatever its kernels' order."""
AGREEMENT: Final = 20
"""How many times nearer to each other than to the first run two replays must be to outvote it."""
FARTHEST: Final = math.log(1e6)
"""The distance between a number and a NaN. None is larger, so that `AGREEMENT` keeps its force."""


class Verdict(Enum):
    """The cause of a NaN or a spike. The value is a clause that says why."""

    FAULTY = "the replay has proven matrix products wrong"
    DATA = "a replay gave the same result, so the data or the model is the cause"
    UNDECIDED = "the replays cannot tell whether the result is wrong"
    UNPROVEN = "two replays had a lower result, but nothing proves this one wrong"
    TRANSIENT = "two replays agree on a finite result"


class Replay(NamedTuple):
    """What a replay has shown on all ranks together."""

    rise: float
    """The largest reading as a multiple of its median. That of a NaN is infinite."""
    from_first: float
    """Its `distance` from the step's first run."""
    from_previous: float
    """Its `distance` from the run before it."""
    has_untracked_state: bool = False
    """Whether it drew from a generator whose state in the first run is unknown."""
    proofs: tuple[int, ...] = ()
    """The rank of each wrong product."""


class Evidence(NamedTuple):
    """The `rise` of a step's first run, and its `replays` so far."""

    rise: float
    replays: tuple[Replay, ...] = ()

    @property
    def proofs(self) -> list[int]:
        """The rank of each wrong product. If several ranks have some, the check is at fault."""
        ranks = [rank for replay in self.replays for rank in replay.proofs]
        return ranks if len({*ranks}) == 1 else []

    @property
    def repeats(self) -> bool:
        """Whether a replay without a wrong product had the same spike."""
        sound = (it for it in self.replays if not (it.proofs and self.proofs))
        return any(it.from_first < SAME_SPIKE for it in sound)

    @property
    def has_untracked_state(self) -> bool:
        """Whether the replays may have computed something else than the first run."""
        return any(it.has_untracked_state for it in self.replays)

    @property
    def is_gone(self) -> bool:
        """Whether the last two replays lack the spike, and have computed the same."""
        agree = self.replays[-1].from_previous <= self.replays[-1].from_first / AGREEMENT
        return agree and all(it.rise < self.rise / 2 for it in self.replays[-REPLAYS:])

    @property
    def is_outvoted(self) -> bool:
        """Whether the first run had a NaN, and the replays show that it was wrong."""
        return math.isinf(self.rise) and self.is_gone and not self.has_untracked_state

    @property
    def is_erratic(self) -> bool:
        """Whether the same computation has given wildly different results, as on a faulty GPU."""
        differ = any(it.from_previous >= SAME_SPIKE for it in self.replays[1:])
        return differ and not self.has_untracked_state


_TABLE: Final[tuple[tuple[Callable[[Evidence], bool], Verdict | None], ...]] = (
    (lambda it: len(it.proofs) >= ENOUGH_PROOFS, Verdict.FAULTY),
    (lambda it: it.repeats, Verdict.DATA),
    (lambda it: len(it.replays) < REPLAYS, None),
    (lambda it: it.is_outvoted, Verdict.TRANSIENT),
    (lambda it: it.is_gone, Verdict.UNPROVEN),
    (lambda it: it.is_erratic and len(it.replays) < MOST_REPLAYS, None),
    (lambda _: True, Verdict.UNDECIDED),
)


def verdict_on(evidence: Evidence) -> Verdict | None:
    """Return the cause of a step's NaN or spike, or None if that takes another replay."""
    return next(verdict for applies, verdict in _TABLE if applies(evidence))


def distance(one: Sequence[float], other: Sequence[float]) -> float:
    """Return the logarithm of the largest ratio between a rank's readings in two runs."""
    if len(one) != len(other):
        return FARTHEST
    return max(map(_distance, one, other), default=0.0)


def _distance(one: float, other: float) -> float:
    low, high = sorted(abs(it) if math.isfinite(it) else math.inf for it in (one, other))
    if low == high:
        return 0.0
    return min(math.log(high / low), FARTHEST) if low else FARTHEST
