"""Places host memory on the NUMA node of a PCI device, and never in a GPU's memory.

On GH200, GB200 and GB300, the driver gives the GPUs' memory to Linux as NUMA nodes. Once the page
cache has filled the CPUs' memory, new pages can land there, and CUDA runs out of memory.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from everstep.elastic.linux.memory_policy import get_policy, set_policy

ROOT = Path("/")


def node_of(pci_address: str) -> int | None:
    """Return the NUMA node of a device such as 0000:1b:00.0, or None if Linux does not know it."""
    try:
        node = int((ROOT / "sys/bus/pci/devices" / pci_address / "numa_node").read_text())
    except OSError:
        return None
    return node if node >= 0 else None


@contextmanager
def allocating_on(node: int | None) -> Iterator[None]:
    """Run this thread on a NUMA node, where Linux then allocates its pages while there is room.

    `mbind` would need CAP_SYS_NICE in a container. Nothing changes if the thread may use none of
    the node's CPUs.
    """
    if node is None:
        yield
        return
    allowed = os.sched_getaffinity(0)
    with suppress(OSError, ValueError):
        listed = (ROOT / f"sys/devices/system/node/node{node}/cpulist").read_text()
        os.sched_setaffinity(0, allowed & _members(listed))
    try:
        yield
    finally:
        with suppress(OSError):
            os.sched_setaffinity(0, allowed)


@contextmanager
def avoiding_gpu_memory(warn: Callable[[str], None]) -> Iterator[None]:
    """Keep this thread's new pages out of GPU memory, or else call `warn` with the reason.

    Linux would rather use a GPU's node than evict the page cache, and CUDA never gets a pinned page
    back. Nothing changes on a host without such nodes, or in a cpuset without them.
    """
    of_gpus = frozenset(gpu_memory_nodes(ROOT))
    allowed = _allowed_nodes() if of_gpus else frozenset()
    if allowed.isdisjoint(of_gpus):
        yield
        return
    of_host = allowed - of_gpus
    listed = ",".join(map(str, sorted(of_host)))
    with ExitStack() as undo:
        try:
            before = get_policy()
            narrowed = before.within(of_host)
            set_policy(narrowed)
        except OSError as error:
            warn(
                f"set_mempolicy is refused ({error.strerror}). Give the container CAP_SYS_NICE, "
                f"limit its cpuset to the NUMA nodes {listed}, or use the driver's CDMM mode"
            )
        else:
            undo.callback(set_policy, before)
            if not narrowed.stays_within(of_host):
                warn(
                    "the job's own memory policy allows that. Start everstep without one, or "
                    f"under `numactl --membind={listed}`"
                )
        yield


def gpu_memory_nodes(root: Path) -> dict[int, dict[str, int]]:
    """Return the NUMA nodes that are GPU memory, as on GH200 and GB200, with their meminfo in KiB.

    They have no CPUs, but nor has CXL memory, which counts as the host's.
    """
    named = set[int]()
    for status in (root / "proc/driver/nvidia/gpus").glob("*/numa_status"):
        with suppress(OSError):
            named.update(map(int, re.findall(r"Node:\s*(\d+)", status.read_text())))
    if not named:
        return {}
    # A container sees only its own GPUs. The others have nodes of the same size.
    nodes = dict(_nodes_without_cpus(root))
    sizes = {nodes[node].get("MemTotal") for node in named & nodes.keys()}
    return {node: memory for node, memory in nodes.items() if memory.get("MemTotal") in sizes}


def _nodes_without_cpus(root: Path) -> Iterator[tuple[int, dict[str, int]]]:
    for node in (root / "sys/devices/system/node").glob("node[0-9]*"):
        with suppress(OSError):
            if not (node / "cpulist").read_text().strip():
                rows = re.findall(r"(\S+):\s*(\d+)", (node / "meminfo").read_text())
                yield int(node.name.removeprefix("node")), {name: int(it) for name, it in rows}


def _allowed_nodes() -> frozenset[int]:
    """Return the NUMA nodes whose memory this process's cpuset may use."""
    with suppress(OSError, ValueError):
        found = re.search(r"Mems_allowed_list:(.+)", (ROOT / "proc/self/status").read_text())
        if found:
            return _members(found[1])
        return _members((ROOT / "sys/devices/system/node/has_memory").read_text())
    return frozenset()


def _members(listed: str) -> frozenset[int]:
    """Parse a list such as 0-3,8."""
    spans = (part.split("-") for part in listed.split(","))
    return frozenset(it for span in spans for it in range(int(span[0]), int(span[-1]) + 1))
