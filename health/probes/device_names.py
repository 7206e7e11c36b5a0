"""The mapping between this host's GPUs and the job's devices.

A GPU is identified by its UUID and PCI address, because its index changes when another GPU is lost
or reset. Each worker reports which GPU it uses. No error is attributed to a device before then,
because a host may have GPUs that this job does not use.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from everstep.health.events import DeviceId
from everstep.health.kernel_lines import pci_address


class Accelerator(NamedTuple):
    """A GPU of this host. `uuid` is empty if it cannot be read."""

    pci: str
    uuid: str


class DeviceNames:
    """The mapping between a node's GPUs and its `devices` in the job.

    The event loop writes and the monitor's thread reads, so the mappings are replaced and never
    changed in place.
    """

    def __init__(self, devices: Sequence[DeviceId]) -> None:
        self.devices = tuple(sorted(devices))
        self.listed: Mapping[str, str] = {}
        """The PCI address of each GPU that the driver lists, by UUID."""
        self.assigned: Mapping[DeviceId, str] = {}
        """The UUID that each device's worker has reported."""

    def learn(self, accelerators: Iterable[Accelerator]) -> None:
        """Record that these GPUs exist on the host."""
        self.listed = {**self.listed, **{uuid: pci for pci, uuid in accelerators if uuid}}

    def assign(self, device: DeviceId, uuid: str) -> None:
        """Record that the worker on `device` uses the GPU with this UUID, or none if it is
        empty."""
        assigned = self.assigned.items()
        others = {known: gpu for known, gpu in assigned if known != device and gpu != uuid}
        self.assigned = {**others, device: uuid} if uuid else others

    @property
    def known(self) -> dict[DeviceId, str]:
        """The PCI address of each device whose GPU is known."""
        listed = self.listed
        return {device: listed[uuid] for device, uuid in self.assigned.items() if uuid in listed}

    def at(self, pci: str) -> DeviceId | None:
        """Return the device with this PCI address, or None."""
        return next((device for device, address in self.known.items() if address == pci), None)


def driver_accelerators(root: Path) -> tuple[Accelerator, ...]:
    """Return the GPUs that the NVIDIA driver lists under `root`/proc, or none without a driver."""
    found: list[Accelerator] = []
    for entry in sorted((root / "proc/driver/nvidia/gpus").glob("*/information")):
        pci = pci_address(entry.parent.name)
        try:
            lines = entry.read_text(errors="replace").splitlines()
        except OSError:
            lines = []
        uuid = next((line.partition(":")[2].strip() for line in lines if "UUID" in line), "")
        if pci is not None:
            found.append(Accelerator(pci, uuid))
    return tuple(found)
