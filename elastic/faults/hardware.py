"""The hardware signals, such as XIDs, that a node's probes report for an injected fault.

The health rules judge these signals exactly like real ones.
"""

from __future__ import annotations

from everstep.elastic.faults.schema import Fault, FaultInjection, NodeTarget
from everstep.health.events import DeviceId
from everstep.health.kernel_lines import KernelLines
from everstep.health.signals import HardwareSignal, Reading

READINGS = {
    FaultInjection.ECC: ("remap_failure", 1.0),
    FaultInjection.NVLINK: ("nvlink_down", 1.0),
    FaultInjection.NIC_DOWN: ("nic_down", 1.0),
    FaultInjection.THERMAL: ("temperature_margin", -5.0),
}


def signs_of(fault: Fault, device: DeviceId) -> tuple[HardwareSignal, ...]:
    """Return the hardware signals that probes read from `device` once the fault has fired.

    An XID that targets a whole node is reported by one of its NVSwitches.
    """
    if fault.kind is not FaultInjection.XID:
        name, value = READINGS[fault.kind]
        return (Reading(name, device, value),)
    code = int(fault.argument("code") or 0)
    line = f"NVRM: Xid (PCI:0000:00:00): {code}, injected"
    if isinstance(fault.target, NodeTarget):
        line = f"nvidia-nvswitch0: SXid (PCI:0000:00:00.0): {code}, Fatal, injected"
    return tuple(KernelLines(lambda _: device).read(line))
