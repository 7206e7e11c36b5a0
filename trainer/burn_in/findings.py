"""The results of burn-in checks, and the detection of slow devices.

This module does not import torch, because `everstep health check` only reads the results of a
subprocess.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from enum import StrEnum
from statistics import median

SLOWER = 1.5
"""The factor by which a check must take longer than usual for the device to count as slow."""
IDLE = "idle"
"""The check that is reported for a GPU that is in use, in place of all others."""


class BurnInOutcome(StrEnum):
    """The verdict of one check on one device."""

    HEALTHY = "well"
    SLOW = "slow"
    WRONG = "wrong"
    NOT_TESTED = "not tested"


@dataclass(frozen=True, slots=True)
class Finding:
    """The result of one burn-in check of one device.

    `speed` is used to compare devices. `detail` is text for the user, which includes the unit of
    `speed`.
    """

    check: str
    device: str
    outcome: BurnInOutcome
    detail: str
    speed: float | None = None

    @property
    def is_comparable(self) -> bool:
        """Whether the measured speed is meaningful, which it is not on a CPU shared with others."""
        return (
            self.outcome is BurnInOutcome.HEALTHY
            and self.speed is not None
            and self.device != "cpu"
        )


def compared(findings: Sequence[Finding], before: Mapping[str, Sequence[float]]) -> list[Finding]:
    """Return the burn-in results, with slow devices marked.

    A device is slow if it took `SLOWER` times as long as the median of the node's other devices, or
    of its own earlier checks. `before` has the earlier speeds by `speed_key`.
    """
    return [_compared(finding, findings, before) for finding in findings]


def speed_key(finding: Finding) -> str:
    """Return the key, "DEVICE CHECK", under which a burn-in check's past speeds are stored."""
    return f"{finding.device} {finding.check}"


def _compared(
    finding: Finding, findings: Sequence[Finding], before: Mapping[str, Sequence[float]]
) -> Finding:
    if not finding.is_comparable or finding.speed is None:
        return finding
    peers = [
        other.speed
        for other in findings
        if other.check == finding.check and other is not finding and other.speed is not None
    ]
    earlier = before.get(speed_key(finding), ())
    for name, speeds in (("its peers", peers), ("before", earlier)):
        if speeds and finding.speed * SLOWER < median(speeds):
            times = median(speeds) / finding.speed
            detail = f"{finding.detail}: {times:.1f} times slower than {name}"
            return replace(finding, outcome=BurnInOutcome.SLOW, detail=detail)
    return finding
