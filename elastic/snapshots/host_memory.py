"""Checks that a node has enough host memory for snapshots.

Snapshots are stored in shared memory, which the kernel cannot evict as it evicts the page cache.
They count against both the host's memory and the limit of the agent's cgroup. Exceeding either
would trigger the OOM killer, so both are checked before allocating.

The GPU memory that Linux lists on GH200 and GB200 is left out, which is tested only on imitated
files.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from everstep.elastic.linux.numa_nodes import gpu_memory_nodes
from everstep.elastic.snapshots.commits import MIN_SLOTS, SLOTS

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
    total: int = 0
    """The limit itself, including what is in use."""


class Slots(NamedTuple):
    """The buffers that a rank may use `at_first`, and `later`, after the plan's first commit."""

    at_first: int
    later: int


def slots_for(slot_bytes: int, free: int, held: int = 0) -> Slots:
    """Return how many snapshots of `slot_bytes` a node has room for, or zeros if too few.

    The snapshots of earlier plans take `held` bytes, which become free only with the first commit.
    """
    at_first, later = (min(SLOTS, it // max(1, slot_bytes)) for it in (free, free + held))
    if at_first < 1 or later < MIN_SLOTS:
        return Slots(0, 0)
    return Slots(at_first, later)


def room(root: Path = Path("/")) -> int:
    """Return how many more bytes may be allocated for snapshots."""
    return min((limit.bytes for limit in _limits(root)), default=sys.maxsize) - RESERVE_BYTES


def least_need(own_bytes: int, *, has_buddy: bool, saves: bool) -> int:
    """Return what a node needs for the fewest snapshots, if one of its own takes `own_bytes`."""
    return own_bytes * (MIN_SLOTS * (2 if has_buddy else 1) + saves)


def describe_need(
    own_bytes: int, *, has_buddy: bool, saves: bool, later: int = 0, root: Path = Path("/")
) -> str:
    """Say how much host memory each node of a job needs, and how much this machine has.

    `later` is a node's need after a failure.
    """
    needed = least_need(own_bytes, has_buddy=has_buddy, saves=saves)
    text = f"Each node needs at least {_size(needed)} of host memory for {MIN_SLOTS} snapshots"
    if has_buddy:
        text += f"{',' if saves else ' and'} {MIN_SLOTS} backups for another node"
    if saves:
        text += " and Megatron's saves"
    text += ", on top of what the script uses."
    most = max(needed, later)
    if most > needed:
        text += f" On fewer replicas, as above, that grows to {_size(most)}."
    least = min(_limits(root), key=lambda limit: limit.total, default=None)
    if least is None:
        return text
    has = "This machine has" if least.remedy == _HOST_REMEDY else "This machine's cgroup allows"
    if most + RESERVE_BYTES <= least.total:
        return f"{text} {has} {_size(least.total)}."
    when = " after such a failure" if needed + RESERVE_BYTES <= least.total else ""
    return (
        f"{text} {has} only {_size(least.total)}, so nodes like it could take no snapshots{when}. "
        "If yours have as little, give them more memory, or use more nodes."
    )


def describe_lack(
    node: int, slot_bytes: int, in_buffers: int, save_bytes: int = 0, root: Path = Path("/")
) -> str:
    """Return a clause that says why a node has fewer snapshots than usual, and what helps."""
    least = min(_limits(root))
    earlier = f" beside {_size(in_buffers)} of earlier snapshots" if in_buffers else ""
    save = f" and {_size(save_bytes)} for Megatron's saves" if save_bytes else ""
    spare = _size(max(0, least.bytes - RESERVE_BYTES))
    return (
        f"node {node} needs {_size(slot_bytes)} of host memory for each of {SLOTS} snapshots (at "
        f"least {MIN_SLOTS}){save}, but has only {spare} to spare{earlier} ({least.source}); "
        f"{least.remedy[0].lower()}{least.remedy[1:]}, or use more nodes"
    )


def problem(
    bytes_per_rank: int, ranks_here: int, has_buddy: bool, root: Path = Path("/")
) -> str | None:
    """Return why this node lacks the host memory for even the fewest snapshots, or None.

    With `has_buddy`, the node also keeps backups of another node's snapshots, which doubles the
    need. Call this before the agent allocates any snapshot buffer, which would count as used
    memory.
    """
    copies = 2 if has_buddy else 1
    lack = shortage(bytes_per_rank * ranks_here * MIN_SLOTS * copies, root)
    if lack is None:
        return None
    buddy = " x 2 for the copies from another node" if has_buddy else ""
    return (
        f"Snapshots take {_size(bytes_per_rank)} per rank x {ranks_here} ranks on this node x "
        f"{MIN_SLOTS} snapshots per rank{buddy}. {lack}"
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
        "snapshot smaller. Launched with --set megatron.snapshots=false, the job takes no "
        "snapshots and recovers from Megatron's checkpoints."
    )


def _limits(root: Path) -> Iterator[Available]:
    """Yield the available memory under each host or cgroup limit that can be read."""
    with suppress(OSError, KeyError, ValueError):
        kibibytes = numbers_in(root / "proc/meminfo")
        total = (kibibytes["MemTotal:"] << 10) - _on_gpus(root, "MemTotal")
        on_gpus = _on_gpus(root, "MemFree", "Active(file)", "Inactive(file)")
        source = "MemAvailable in /proc/meminfo"
        source += f", without {_size(on_gpus)} of GPU memory" if on_gpus else ""
        yield Available((kibibytes["MemAvailable:"] << 10) - on_gpus, source, _HOST_REMEDY, total)
    yield from cgroup_limits(root)


def cgroup_limits(root: Path) -> Iterator[Available]:
    """Yield the available memory under each limit of this process's cgroups that it can see."""
    with suppress(OSError, ValueError):
        for line in (root / "proc/self/cgroup").read_text().splitlines():
            _, controllers, group = line.split(":", 2)
            if not controllers:
                yield from _limits_of(root, group, *_CGROUP_V2)
            elif "memory" in controllers.split(","):
                yield from _limits_of(root, group, *_CGROUP_V1)


def _on_gpus(root: Path, *kinds: str) -> int:
    """Return the bytes of these `kinds` in the GPU memory that GH200 and GB200 give to Linux."""
    nodes = gpu_memory_nodes(root).values()
    return sum(memory.get(kind, 0) << 10 for memory in nodes for kind in kinds)


def _limits_of(
    root: Path, group: str, mount: str, limit_file: str, usage_file: str, prefix: str
) -> Iterator[Available]:
    # Slurm limits an ancestor of the process's group, and a container may see only the root.
    own = Path(group.lstrip("/"))
    for folder in (root / mount / ancestor for ancestor in (own, *own.parents)):
        # For a cgroup without a limit, the file is missing or contains "max".
        with suppress(OSError, KeyError, ValueError):
            limit = int((folder / limit_file).read_text())
            cached = reclaimable(numbers_in(folder / "memory.stat"), prefix)
            used = int((folder / usage_file).read_text()) - cached
            source = f"the cgroup limit of {_size(limit)} in {folder / limit_file}"
            yield Available(limit - used, source, _CGROUP_REMEDY, limit)


def reclaimable(stat: dict[str, int], prefix: str = "") -> int:
    """Return the bytes in a cgroup's memory.stat that Linux frees before it kills anything."""
    files = stat[f"{prefix}active_file"] + stat[f"{prefix}inactive_file"]
    return files + stat.get("slab_reclaimable", 0)


def numbers_in(file: Path) -> dict[str, int]:
    """Return the numbers of a file such as /proc/meminfo, by the first word of their lines."""
    rows = map(str.split, file.read_text().splitlines())
    return {name: int(value) for name, value, *_ in rows}


def _size(count: int) -> str:
    return f"{count / (1 << 30):,.1f} GiB" if count >= 1 << 30 else f"{count / (1 << 20):,.1f} MiB"
