"""The proofs that a GPU computes wrongly, and the orders for the checks that find them."""

from __future__ import annotations

from enum import StrEnum
from typing import Final, NamedTuple

import msgspec

from everstep.elastic.protocol.topology import Member

ENOUGH_PROOFS: Final = 2
"""The number of proofs that remove a GPU."""


class ProofKind(StrEnum):
    """The checks that can prove one GPU wrong."""

    PRODUCT = "product"
    """An element of a matrix product is further from its exact value than rounding can explain."""
    RECOMPUTATION = "recomputation"
    """A deterministic piece of the model has given other bits for the same inputs."""
    FLIP = "flip"
    """The optimizer's state has changed between two updates. Ranks report that as an anomaly."""


class Proof(NamedTuple):
    """One wrong result of a GPU."""

    kind: ProofKind
    step: int
    """The step that computed it, which may be before the one that has noticed."""
    operation: str
    """A noun phrase, such as "a bfloat16 product of 512x64 by 64x192"."""
    wrong: float | int
    right: float | int
    """The GPU's and the host's value. For a recomputation, the checksums of the two results."""


class ProofsFound(msgspec.Struct, frozen=True, tag="ProofsFound", array_like=True):
    """A rank's latest proofs in plan `generation`, by their numbers.

    Each report repeats the earlier ones, so that a new leader needs only the last.
    """

    generation: int
    member: Member
    proofs: dict[int, Proof]


class ChecksReported(msgspec.Struct, frozen=True, tag="ChecksReported", array_like=True):
    """The first rank's report of which checks for wrong results the full replicas run."""

    generation: int
    member: Member
    checks: dict[str, str]
    """For each check, "on", or a phrase that says where and why it is off."""


class CheckLevel(NamedTuple):
    """How closely the ranks check their GPUs."""

    is_raised: bool = False
    """Whether they check a larger share of their products, after a recent wrong result."""
    off: tuple[ProofKind, ...] = ()
    """The checks that have raised false alarms, and so prove nothing."""
    doubtful_since: int | None = None
    """The first step with a recent proof. The checkpoint before it must be kept."""


class CheckLevelChanged(msgspec.Struct, frozen=True, tag="CheckLevelChanged", array_like=True):
    """Replaces the `check_level` of plan `generation`. Key ``commands/check_level``."""

    generation: int
    check_level: CheckLevel
    at: float
    """The time of the order, by which a rank recognizes a late copy of an earlier one."""
