"""Places host memory on the NUMA node of a PCI device."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

SYSFS = Path("/sys")


def node_of(pci_address: str) -> int | None:
    """Return the NUMA node of a device such as 0000:1b:00.0, or None if Linux does not know it."""
    try:
        node = int((SYSFS / "bus/pci/devices" / pci_address / "numa_node").read_text())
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
        listed = (SYSFS / f"devices/system/node/node{node}/cpulist").read_text()
        spans = (part.split("-") for part in listed.split(","))
        near = {cpu for span in spans for cpu in range(int(span[0]), int(span[-1]) + 1)}
        os.sched_setaffinity(0, allowed & near)
    try:
        yield
    finally:
        with suppress(OSError):
            os.sched_setaffinity(0, allowed)
