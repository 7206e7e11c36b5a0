"""The result of ``everstep verify``, as --json prints it."""

from __future__ import annotations

from enum import StrEnum

import msgspec

from everstep.elastic.planning.protection import Protection


class Trial(StrEnum):
    """The runs that are compared with the first one under torchrun."""

    TORCHRUN = "torchrun"
    NO_FAILURE = "no_failure"
    KILL = "kill"
    IN_PLACE = "in_place"
    FEWER_REPLICAS = "fewer_replicas"
    REDUCED_TP = "reduced_tp"


class Result(StrEnum):
    """What a comparison has found."""

    SAME_BITS = "same_bits"
    CLOSE = "close"
    """The results differ only as much as another layout's rounding explains."""
    NOT_VERIFIED = "not_verified"
    SKIPPED = "skipped"
    DIFFERS = "differs"
    FAILED = "failed"

    @property
    def is_safe(self) -> bool:
        """Whether nothing was found to be wrong."""
        return self not in (Result.DIFFERS, Result.FAILED)


class Row(msgspec.Struct):
    """One trial. The help of ``everstep verify`` explains the phases of a recovery."""

    trial: Trial
    result: Result
    details: str = ""
    first_difference: str | None = None
    step_seconds: float | None = None
    peak_memory_bytes: int | None = None
    recovery_seconds: dict[str, float] = {}
    repeated_steps: int | None = None
    recovery_checked: str | None = None


class Report(msgspec.Struct, frozen=True):
    """All trials, the level of protection, and the `costs` for ``everstep simulate``."""

    safe: bool
    protection: Protection
    rows: list[Row]
    costs: dict[str, float]
    run_dir: str
