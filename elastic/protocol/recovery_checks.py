"""The values with which a recovery proves that it trains as before.

A plan asks for a `Check`, the ranks answer with a `RecoveryVerdict`, and every later plan carries
the verdicts, so that a new leader knows them. `elastic.planning.verdicts` has the rules.
"""

from __future__ import annotations

from collections.abc import Iterable
from enum import StrEnum

import msgspec


class RecoveryKind(StrEnum):
    """The ways to continue after a failure, each safer than the one before it."""

    IN_PLACE = "in_place"
    """In processes that have run the script before. It goes together with one of the layouts."""
    REDUCED_TP = "reduced_tp"
    FEWER_REPLICAS = "fewer_replicas"
    SAME_LAYOUT = "same_layout"
    CHECKPOINT = "checkpoint"

    @property
    def phrase(self) -> str:
        """The words that follow "the recovery" in a message."""
        return {
            RecoveryKind.IN_PLACE: "in place",
            RecoveryKind.REDUCED_TP: "at reduced TP",
            RecoveryKind.FEWER_REPLICAS: "on fewer replicas",
            RecoveryKind.SAME_LAYOUT: "from a snapshot",
            RecoveryKind.CHECKPOINT: "from a checkpoint",
        }[self]


class CheckOutcome(StrEnum):
    """What a check has found. Only a mismatch rules out a kind of recovery."""

    VERIFIED = "verified"
    """The values are the same, or in another layout within its rounding."""
    CLOSE = "close"
    """In an unchanged layout, they differ no more than nondeterministic kernels would explain."""
    NOT_VERIFIED = "not_verified"
    """The values prove nothing, as in a random job, and neither would another check."""
    POSTPONED = "postponed"
    """There was nothing to compare, so the next recovery of this kind is checked."""
    RETRIED = "retried"
    """The result differs, and new processes try again to find out why."""
    MISMATCH = "mismatch"
    OLD_RESULT_SUSPECT = "old_result_suspect"
    """Another kind of recovery, or a second step, contradicts the GPUs before the failure."""

    @property
    def has_passed(self) -> bool:
        """Whether the step has repeated as well as this job is known to be able to."""
        return self in (CheckOutcome.VERIFIED, CheckOutcome.CLOSE)

    @property
    def phrase(self) -> str:
        """The words that follow "the recovery in place" and the like, wherever a user reads it."""
        return {
            CheckOutcome.VERIFIED: "is verified",
            CheckOutcome.CLOSE: "is close",
            CheckOutcome.RETRIED: "is tried again",
            CheckOutcome.MISMATCH: "failed its check, and is not used again",
        }.get(self, "is not verified")


class StepResult(msgspec.Struct, frozen=True, array_like=True):
    """The values of a step that do not depend on the parallel layout, apart from rounding."""

    step: int
    loss: float
    grad_norm: float
    tokens: int


class Reentry(msgspec.Struct, frozen=True, array_like=True, order=True):
    """The circumstances of a recovery in place, each of which can reveal other stale state."""

    layout: RecoveryKind
    has_warm_spare: bool = False


class Dispute(msgspec.Struct, frozen=True, array_like=True):
    """A step's `old` result from before a failure, and the `new` one that a snapshot gave twice."""

    old: StepResult
    new: StepResult
    noise: float
    """The difference between those two attempts, as a multiple of the tolerance."""


class Check(msgspec.Struct, frozen=True, array_like=True):
    """A plan's request to check the recovery before any new step is committed."""

    kind: RecoveryKind
    known: StepResult | None = None
    """The result that a repeated step must have, or None if no step can be repeated."""
    has_other_layout: bool = False
    """Whether the layout has changed since that result, and with it the rounding."""
    reentry: Reentry | None = None
    """Set if the recovery is in place, which is then checked together with `kind`."""
    is_known_unproven: bool = False
    """Whether the known result follows a recovery in place that could not be checked."""
    dispute: Dispute | None = None
    """Set if `known` is of a second step, which is checked to settle this."""


class RecoveryVerdict(msgspec.Struct, frozen=True, array_like=True):
    """The latest finding about a kind of recovery, with the `result` of its repeated step."""

    kind: RecoveryKind
    outcome: CheckOutcome
    reason: str
    result: StepResult | None = None
    covers: tuple[Reentry, ...] = ()
    """The recoveries in place that have been checked so far."""
    is_deterministic: bool = False
    """Whether this check or an earlier one has repeated a step exactly, in an unchanged layout."""

    @property
    def stops_ranks(self) -> bool:
        """Whether the ranks have abandoned the step, and wait for another plan."""
        return self.outcome in (CheckOutcome.RETRIED, CheckOutcome.MISMATCH)


def why_ruled_out(kind: RecoveryKind, verdicts: Iterable[RecoveryVerdict]) -> str:
    """Return the mismatch that rules out a kind of recovery, or "" if there is none."""
    found = (it.reason for it in verdicts if (it.kind, it.outcome) == (kind, CheckOutcome.MISMATCH))
    return next(found, "")


def why_unusable(kind: RecoveryKind, verdicts: Iterable[RecoveryVerdict]) -> str:
    """Return `why_ruled_out` as a clause that fits after "because", or ""."""
    why = why_ruled_out(kind, verdicts)
    return why and f"a recovery {kind.phrase} failed its check: {why}"
