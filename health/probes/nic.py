"""The probe of the network cards (NICs) that serve individual GPUs, read from /sys.

A GPU and its NIC share a PCIe switch, so a NIC serves the GPUs with which it has the longest common
path from the PCIe root. NICs that serve no GPU are ignored. If they fail, the node is lost, which
is detected elsewhere. A port that was never up counts as not connected, and one whose NIC has
disappeared as down. A host may have unequal NICs, so a port's rate is compared only with the
highest that the probe has seen on that port.

Azure's VMs hide the switches, so there each InfiniBand port serves all GPUs. Their Ethernet
function serves none: the host removes it during servicing, and its traffic takes another way.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from os.path import commonpath
from pathlib import Path

from everstep.health.events import DeviceId
from everstep.health.hardware_probe import HardwareProbe, ProbeAbsent
from everstep.health.kernel_lines import pci_address
from everstep.health.probes.device_names import DeviceNames
from everstep.health.signals import HardwareSignal, Reading

ERRORS = (
    "counters/symbol_error",
    "counters/port_rcv_errors",
    "hw_counters/out_of_sequence",
    "hw_counters/packet_seq_err",
    "hw_counters/local_ack_timeout_err",
)
ETHERNET_ERRORS = ("statistics/rx_errors", "statistics/tx_errors")
FLAPS = ("counters/link_downed", "carrier_down_count", "carrier_changes")
"""The counters of a port's flaps, the best first. The last one counts each flap twice."""
UNKNOWN_SPEEDS = (-1, 0xFFFF, 0xFFFF_FFFF)
"""The ways in which Ethernet drivers say that they do not know a port's speed."""


class NetworkCards(HardwareProbe):
    """The probe of the NICs of the host whose files are under `root`."""

    name = "network cards"

    def __init__(self, names: DeviceNames, root: Path, seconds: float) -> None:
        self.seconds = seconds
        self._names = names
        self._root = root
        # The ports that were up initially, with the devices that each serves, and the GPUs that
        # were known at that time.
        self._ports: dict[Path, tuple[DeviceId, ...]] = {}
        self._known: dict[DeviceId, str] = {}
        self._best_gbps: dict[Path, float] = {}

    def read(self, now: float) -> Iterator[HardwareSignal]:
        """Yield the state of every port, for each device that the port serves."""
        if (known := self._names.known) != self._known:
            self._known = known
            self._ports = self._find()
        if not self._ports:
            raise ProbeAbsent("No GPU has its own network card.")
        down: dict[DeviceId, list[bool]] = {}
        for port, devices in self._ports.items():
            name = _name(port)
            is_up = _is_up(port)
            for device in devices:
                down.setdefault(device, []).append(not is_up)
            if not port.exists():
                continue
            counts = (_number(port / counter) for counter in FLAPS)
            flaps = next((count for count in counts if count is not None), None)
            errors = sum(_number(port / counter) or 0 for counter in (*ERRORS, *ETHERNET_ERRORS))
            # A port that is down shows a default rate.
            lost_gbps = self._lost_gbps(port) if is_up else 0.0
            for device in devices:
                yield Reading("nic_errors", device, errors, name)
                yield Reading("nic_rate_lost", device, lost_gbps, name)
                if flaps is not None:
                    yield Reading("nic_flaps", device, flaps, name)
        for device, ports in down.items():
            yield Reading("nic_down", device, float(all(ports)))
            yield Reading("nic_partly_down", device, float(any(ports)))

    def _lost_gbps(self, port: Path) -> float:
        """Return how far a port is below its highest rate so far, or 0 if its rate is unknown."""
        gbps = _gbps(port)
        if not gbps:
            return 0.0
        self._best_gbps[port] = max(gbps, self._best_gbps.get(port, 0.0))
        return self._best_gbps[port] - gbps

    def _find(self) -> dict[Path, tuple[DeviceId, ...]]:
        sys = self._root / "sys"
        ports = [port for port in sorted(sys.glob("class/infiniband/*/ports/*")) if _is_up(port)]
        for interface in sorted(sys.glob("class/net/*")):
            nic = interface / "device"
            if nic.exists() and not (nic / "infiniband").exists() and _is_up(interface):
                ports.append(interface)
        # Many devices share the root of the tree and the host bridge below it.
        most_common = len(sys.resolve().parts) + 2
        serving: dict[Path, list[DeviceId]] = {port: [] for port in ports}
        for device, pci in self._known.items():
            path = (sys / "bus/pci/devices" / f"{pci}.0").resolve()
            shared = {port: _closeness(port, path) for port in ports}
            closest = max(shared.values(), default=0)
            if closest > most_common:
                for port, length in shared.items():
                    if length == closest:
                        serving[port].append(device)
        return {port: tuple(devices) for port, devices in serving.items() if devices}


def _closeness(port: Path, gpu: Path) -> int:
    """Return the length of the path that a port shares with a GPU, or 0 if that means nothing."""
    shared = Path(commonpath((_pci_path(port), gpu)))
    is_bridge = pci_address(shared.name) is not None
    return len(shared.parts) if is_bridge or _is_infiniband(port) else 0


def _is_infiniband(port: Path) -> bool:
    try:
        return (port / "link_layer").read_bytes().startswith(b"InfiniBand")
    except OSError:
        return False


def _pci_path(port: Path) -> Path:
    """Return the path of a port's NIC in the PCIe tree."""
    nic = port.parent.parent if port.parent.name == "ports" else port
    return (nic / "device").resolve()


def _name(port: Path) -> str:
    return f"{port.parent.parent.name}/{port.name}" if port.parent.name == "ports" else port.name


def _is_up(port: Path) -> bool:
    for name, pattern in (("state", r"ACTIVE"), ("operstate", r"^(up|unknown)")):
        try:
            return re.search(pattern, (port / name).read_text(errors="replace")) is not None
        except OSError:
            continue
    return False


def _gbps(port: Path) -> float | None:
    """Read an RDMA port's rate, such as "400 Gb/sec (4X NDR)", or an interface's speed in Mb/s."""
    if port.parent.name == "ports":
        return _number(port / "rate")
    speed = _number(port / "speed")
    return None if speed is None or speed in UNKNOWN_SPEEDS else speed / 1000


def _number(path: Path) -> float | None:
    try:
        return float(path.read_text().partition(" ")[0])
    except (OSError, ValueError):
        return None
