"""The faults that `benchmarks.recovery` injects, and the results that it reports."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum
from statistics import median
from typing import TypeAlias


class Fault(StrEnum):
    """A kind of failure that comes without warning."""

    SIGKILL = "SIGKILL"
    SIGSTOP = "SIGSTOP"
    RAISE = "raise"
    AGENT_KILL = "agent kill"
    NODE_LOSS = "node loss"


@dataclass(frozen=True, slots=True)
class Recovery:
    """The recovery from one fault."""

    seconds: float
    """Time from the fault to the job's next completed step, or infinity beyond the limit."""
    lost_steps: int
    """Number of steps that were completed before the fault, and had to be repeated."""


@dataclass(frozen=True, slots=True)
class Missing:
    """The reason why a table cell has no results."""

    reason: str


Cell: TypeAlias = Sequence[Recovery] | Missing
"""The runs of one system with one fault (at least one), or the reason why there are none."""


def median_seconds(cell: Cell) -> float:
    """Return the median seconds of a cell, or infinity if most runs never recovered."""
    if isinstance(cell, Missing):
        return math.inf
    return median(recovery.seconds for recovery in cell)


def cell_text(cell: Cell, limit_seconds: float) -> str:
    """Format a cell as the median seconds with their range, and the range of lost steps."""
    if isinstance(cell, Missing):
        return cell.reason
    ended = [recovery for recovery in cell if math.isfinite(recovery.seconds)]
    if not ended:
        return f"> {limit_seconds:g}"
    lost = sorted({recovery.lost_steps for recovery in ended})
    steps = f"{lost[0]}" if len(lost) == 1 else f"{lost[0]}-{lost[-1]}"
    seconds = [recovery.seconds for recovery in cell]
    low, middle, high = (
        _seconds(value, limit_seconds) for value in (min(seconds), median(seconds), max(seconds))
    )
    return f"{middle} ({low} .. {high}), {steps} lost"


def _seconds(value: float, limit_seconds: float) -> str:
    return f"{value:.2f}" if math.isfinite(value) else f"> {limit_seconds:g}"
