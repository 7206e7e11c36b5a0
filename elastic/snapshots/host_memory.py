"""Checks that a node has enough host memory for snapshots.

Snapshots are stored in shared memory, which the kernel cannot evict as it evicts the page cache.
They count against both the host's memory and the limit of the agent's cgroup. Exceeding either
would trigger the OOM killer, so both are checked before allocating.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from everstep.elastic.snapshots.commits import SLOTS

RESERVE_BYTES = 512 << 20
"""The host memory that snapshots leave free for the job's processes."""

_HOST_REMEDY = "Free some memory on the node"
_CGROUP_REMEDY = "Raise the limit (--mem under Slurm, the agent's memory limit on Kubernetes)"
# The mount point, the limit file, the usage file, and the prefix of the keys in memory.stat.
_CGROUP_V1 = "sys/fs/cgroup/memory", "memory.limit_in_bytes", "memory.usage_in_bytes", "total_"
_CGROUP_V2 = "sys/fs/cgroup", "memory.max", "memory.current", ""


class Available(NamedTuple):
    """The memory available under one limit, the limit's `source`, and advice on raising it."""

    bytes: int
    source: str
    remedy: str


def problem(
    bytes_per_rank: int, ranks_here: int, has_buddy: bool, root: Path = Path("/")
) -> str | None:
    """Return why this node lacks the host memory for its snapshots, or None if it has enough.

    With `has_buddy`, the node also keeps backups of another node's snapshots, which doubles the
    need. Call this before the agent allocates any snapshot buffer, which would count as used
    memory.
    """
    copies = 2 if has_buddy else 1
    lack = shortage(bytes_per_rank * ranks_here * SLOTS * copies, root)
    if lack is None:
        return None
    buddy = " x 2 for the copies from another node" if has_buddy else ""
    return (
        f"Snapshots take {_size(bytes_per_rank)} per rank x {ranks_here} ranks on this node x "
        f"{SLOTS} snapshots per rank{buddy}. {lack}"
    )


def shortage(needed: int, root: Path = Path("/")) -> str | None:
    """Return why `needed` more bytes cannot be allocated for snapshots, or None if they can."""
    least = min(_limits(root), default=None)
    if least is None or needed + RESERVE_BYTES <= least.bytes:
        return None
    return (
        f"The snapshots need {_size(needed)} more host memory, plus a reserve of "
        f"{_size(RESERVE_BYTES)}, but only {_size(max(least.bytes, 0))} are available "
        f"({least.source}). {least.remedy}, or run the job on more nodes to make each rank's "
        "snapshot smaller. With --set megatron.snapshots=false, the job takes no snapshots and "
        "recovers from Megatron's checkpoints."
    )


def _limits(root: Path) -> Iterator[Available]:
    """Yield the available memory under each host or cgroup limit that can be read."""
    with suppress(OSError, KeyError, ValueError):
        kibibytes = _numbers(root / "proc/meminfo")["MemAvailable:"]
        yield Available(kibibytes << 10, "MemAvailable in /proc/meminfo", _HOST_REMEDY)
    with suppress(OSError, ValueError):
        for line in (root / "proc/self/cgroup").read_text().splitlines():
            _, controllers, group = line.split(":", 2)
            if not controllers:
                yield from _cgroup_limits(root, group, *_CGROUP_V2)
            elif "memory" in controllers.split(","):
                yield from _cgroup_limits(root, group, *_CGROUP_V1)


def _cgroup_limits(
    root: Path, group: str, mount: str, limit_file: str, usage_file: str, prefix: str
) -> Iterator[Available]:
    # Slurm limits an ancestor of the process's group, and a container may see only the root.
    own = Path(group.lstrip("/"))
    for folder in (root / mount / ancestor for ancestor in (own, *own.parents)):
        # For a cgroup without a limit, the file is missing or contains "max".
        with suppress(OSError, KeyError, ValueError):
            limit = int((folder / limit_file).read_text())
            stat = _numbers(folder / "memory.stat")
            cached = stat[f"{prefix}active_file"] + stat[f"{prefix}inactive_file"]
            used = int((folder / usage_file).read_text()) - cached
            source = f"the cgroup limit of {_size(limit)} in {folder / limit_file}"
            yield Available(limit - used, source, _CGROUP_REMEDY)


def _numbers(file: Path) -> dict[str, int]:
    rows = map(str.split, file.read_text().splitlines())
    return {name: int(value) for name, value, *_ in rows}


def _size(count: int) -> str:
    return f"{count / (1 << 30):,.1f} GiB" if count >= 1 << 30 else f"{count / (1 << 20):,.1f} MiB"
