"""What happens to a job, in seconds from its submission."""

from __future__ import annotations

from dataclasses import dataclass

FIRST_LIMIT_MINUTES = 2
"""The time limit of the first allocation. Later ones have the manual's four hours."""
KILLED_RANK = 1
LOST_NODE = 2
"""Its position in the job. ft_launcher could not replace the first node."""


@dataclass(frozen=True, slots=True)
class Schedule:
    """The failures after the time limit. Every launcher has time to recover from each of them."""

    name: str
    seconds: float
    kill_at: float = 160
    lose_at: float = 220
    repair_seconds: float | None = None
    """If this is None, the node never returns, but the cluster has an idle one."""


IDLE_REPLACEMENT = Schedule("idle-replacement", seconds=340)
SLOW_REPAIR = Schedule("slow-repair", seconds=600, repair_seconds=300)
