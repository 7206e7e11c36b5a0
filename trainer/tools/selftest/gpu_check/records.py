"""The records that the ranks of `pretrain.py` wrote. Times are by their host's monotonic clock."""

from __future__ import annotations

from dataclasses import dataclass
from itertools import pairwise
from typing import Any, NamedTuple


class Recovery(NamedTuple):
    """The seconds from a kill until all ranks have finished the failed iteration, split into
    phases.

    `restart` ends when all ranks are past the script's imports again, and `set_up` ends when
    their first iteration begins. `redone` is the time to repeat the `lost_steps`.
    """

    seconds: float
    restart: float
    set_up: float
    redone: float
    failed_step: float
    lost_steps: int


@dataclass(frozen=True, slots=True)
class Records:
    """The records of a job that trained to its end."""

    lines: list[dict[str, Any]]

    @property
    def recovery(self) -> Recovery:
        """The recovery that followed the kill."""
        (kill,) = self._of("kill")
        starts = {start["pid"]: start["at"] for start in self._of("start")}
        steps = [
            step for step in self._of("step") if step["began"] >= starts[step["pid"]] > kill["at"]
        ]
        first = min(step["iteration"] for step in steps)

        def latest(field: str, iteration: int) -> float:
            return float(max(step[field] for step in steps if step["iteration"] == iteration))

        moments = (
            kill["at"],
            max(starts[step["pid"]] for step in steps if step["iteration"] == first),
            latest("began", first),
            latest("began", kill["iteration"]),
            latest("at", kill["iteration"]),
        )
        restart, set_up, redone, failed = (later - earlier for earlier, later in pairwise(moments))
        lost_steps = kill["iteration"] - first
        return Recovery(moments[-1] - kill["at"], restart, set_up, redone, failed, lost_steps)

    def used_bytes(self, rank: int) -> list[int]:
        """Return the memory in use on a rank's GPU, NCCL's included, at each of its starts."""
        return [start["used_bytes"] for start in self._of("start") if start["rank"] == rank]

    def _of(self, event: str) -> list[dict[str, Any]]:
        return [line for line in self.lines if line["event"] == event]
