"""Watches the last host memory of a container in which one out-of-memory kill ends all processes.

Kubernetes asks for that on cgroup v2 (memory.oom.group). A container without a limit runs into that
of all the node's pods, which it cannot see. It sees only that Linux takes away its page cache.

This is tested only on imitated files.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from everstep.elastic.agent.events import MemoryShort
from everstep.elastic.snapshots.allocated import buffers_of
from everstep.elastic.snapshots.host_memory import cgroup_limits, numbers_in, reclaimable
from everstep.health.memory_margin import MARGIN_BYTES

LIMIT = "EVERSTEP_KUBE_MEMORY"
"""The container's limit in bytes or, if it has none, what the node allows all pods together."""
BYTES_PER_SECOND = 20 << 30
"""The fastest growth for which the next look is in time."""
SHORTEST_PAUSE_SECONDS = 0.005
LONGEST_PAUSE_SECONDS = 1.0


class Room(NamedTuple):
    """The `bytes` that are left under a `limit`. There may be more, unless it `is_certain`."""

    bytes: int
    limit: str
    is_certain: bool = True


class MemoryWatch:
    """The memory of this process's container, on the host whose files are under `root`."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self._own = _dying_together(root)
        self._scanned: int | None = None

    async def run(self, deliver: Callable[[MemoryShort], None]) -> None:
        """Report each look that finds snapshots in danger. This returns if they never can be."""
        while self._own is not None:
            room = self.look()
            if room.is_certain and room.bytes < MARGIN_BYTES and buffers_of(os.getpid()):
                deliver(MemoryShort(room.bytes, room.limit))
            pause = min(room.bytes / BYTES_PER_SECOND, LONGEST_PAUSE_SECONDS)
            await asyncio.sleep(max(pause, SHORTEST_PAUSE_SECONDS))

    def look(self) -> Room:
        """Return what the container can still get, including what Linux can free for it."""
        assert self._own is not None, "Linux would kill only one process."
        host = numbers_in(self._root / "proc/meminfo")
        if (least := min(cgroup_limits(self._root), default=None)) is not None:
            if least.bytes < MARGIN_BYTES:
                # A cache that grows between the reads of two files looks like memory in use.
                least = min(cgroup_limits(self._root), default=least)
            room = Room(least.bytes, least.source)
        else:
            room = self._under_hidden_limit(numbers_in(self._own / "memory.stat"), host)
        swap = host["SwapFree:"] << 10
        # Without a limit, the file is missing or contains "max".
        with suppress(OSError, ValueError):
            most, used = (
                (self._own / f"memory.swap.{it}").read_text() for it in ("max", "current")
            )
            swap = min(swap, max(0, int(most) - int(used)))
        return room._replace(bytes=max(0, room.bytes) + swap)

    def _under_hidden_limit(self, stat: dict[str, int], host: dict[str, int]) -> Room:
        # The pods' limit includes no huge pages.
        total = (host["MemTotal:"] - host.get("Hugetlb:", 0)) << 10
        withheld = max(0, total - int(os.environ.get(LIMIT) or total))
        # The system's daemons count twice here, so this alone proves nothing.
        at_least = (host["MemAvailable:"] << 10) - withheld
        is_reclaiming = self._scanned is not None and stat["pgscan"] > self._scanned
        self._scanned = stat["pgscan"]
        limit = "the memory that the node allows its pods"
        return Room(max(at_least, reclaimable(stat)), limit, is_reclaiming)


def _dying_together(root: Path) -> Path | None:
    """Return this process's cgroup if Linux kills all its processes for a lack of memory."""
    with suppress(OSError):
        for line in (root / "proc/self/cgroup").read_text().splitlines():
            if line.startswith("0::/"):
                own = root / "sys/fs/cgroup" / line.removeprefix("0::/")
                return own if (own / "memory.oom.group").read_text().strip() == "1" else None
    return None
