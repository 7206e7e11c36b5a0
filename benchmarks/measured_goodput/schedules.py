"""What happens to a job, and what its starts cost."""

from __future__ import annotations

from dataclasses import dataclass

START_COSTS = 1 / 3
"""The share of the published costs that every launcher is charged."""
LOAD_SECONDS = 94 * START_COSTS
"""The time to read a checkpoint that is not in the page cache (TrainMover, 2.3)."""
FIRST_LIMIT_MINUTES = 3
"""The time limit that everstep meets. It saves after three quarters, and must train by then."""
KILLED_RANK = 1
LOST_NODE = 2
"""Its position in the job. ft_launcher could not replace the first node."""


@dataclass(frozen=True, slots=True)
class Schedule:
    """The events after the first start. Each waits until the job has recovered from the last."""

    name: str
    has_limit_and_kill: bool
    """Whether a time limit and a killed rank come before the lost node."""
    repair_seconds: float | None = None
    """If this is None, the node never returns, but the cluster has an idle one."""


IDLE_REPLACEMENT = Schedule("idle-replacement", has_limit_and_kill=True)
ONLY_REPLACEMENT = Schedule("only-replacement", has_limit_and_kill=False)
"""It repeats the last event of IDLE_REPLACEMENT, in less than half the time."""
SLOW_REPAIR = Schedule("slow-repair", has_limit_and_kill=False, repair_seconds=180)
