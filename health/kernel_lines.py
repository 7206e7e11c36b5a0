"""The parser that turns lines of the kernel log into hardware messages. This module is pure.

It recognizes messages of the NVIDIA driver (XIDs), of NVSwitches (SXids) and of disks, and ignores
all other lines. A line may be truncated or garbled. Only numbers and fixed words are matched,
because the text between them changes with the driver version.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator

from everstep.health.events import DeviceId
from everstep.health.rules import Section
from everstep.health.signals import Message

SOURCE = "kernel log"
# Under MIG the instance follows the address: (PCI:0000:01:00 GPU-I:05).
_XID = re.compile(r"NVRM: Xid \((?:PCI:)?([0-9a-fA-F:.]+)(?: [^)]*)?\): (\d{1,4}), *(.*)")
_SXID = re.compile(r"(nvswitch\d*): SXid \([^)]*\): (\d{1,6}), *(Non-fatal|Fatal), *(.*)", re.I)
_PCI = re.compile(r"(?:([0-9a-fA-F]{4,8}):)?([0-9a-fA-F]{2}):([0-9a-fA-F]{2})(?:\.[0-7])?")
_OFF_BUS = re.compile(r"NVRM: .*fallen off the bus")
_NAMES_GPU = re.compile(r"NVRM: The NVIDIA GPU ([0-9a-fA-F:.]+)")
_ACTION = re.compile(r"0x([0-9a-fA-F]+)")
_LINK = re.compile(r"\bLink (-?\d+)")
_CONDITIONS = {
    "io_error": re.compile(
        r"I/O error,? (?:on )?dev \S+|EXT4-fs error \(device \S+|XFS \(\S+\): .*I/O"
    ),
    "read_only": re.compile(r"Remounting filesystem read-only"),
}
RECOVERY_ACTION_CHANGED = 154


def pci_address(text: str) -> str | None:
    """Normalize a PCI address to the form ``0000:9b:00``, or return None if `text` is not one."""
    match = _PCI.fullmatch(text.strip())
    if match is None:
        return None
    domain = int(match[1] or "0", 16)
    return f"{domain:04x}:{match[2]}:{match[3]}".lower()


class KernelLines:
    """A parser of kernel log lines, which must come in order as some messages span two lines.

    `device_at` returns the device that has a given PCI address.
    """

    def __init__(self, device_at: Callable[[str], DeviceId | None]) -> None:
        self._device_at = device_at
        self._named = ""

    def read(self, line: str, *, is_old: bool = False) -> Iterator[Message]:
        """Yield a line's hardware messages. `is_old` marks lines from before monitoring started."""
        if (found := _XID.search(line)) is not None:
            device = self._device(found[1])
            if device is not None:
                yield _xid(int(found[2]), device, found[3], is_old)
        elif (found := _SXID.search(line)) is not None:
            switch, code, how, text = found.groups()
            severity = "fatal" if how.lower() == "fatal" else "nonfatal"
            details = f"{switch}: {code}, {text}"
            yield Message(Section.SXID, severity, None, SOURCE, details, switch, is_old=is_old)
        elif (found := _NAMES_GPU.search(line)) is not None:
            self._named = found[1]
        elif _OFF_BUS.search(line) is not None:
            address = _PCI.search(line)
            device = self._device(address[0] if address else self._named)
            if device is not None:
                yield Message(Section.CONDITION, "fell_off_bus", device, SOURCE, is_old=is_old)
        else:
            for name, pattern in _CONDITIONS.items():
                if (match := pattern.search(line)) is not None:
                    yield Message(Section.CONDITION, name, None, SOURCE, match[0], is_old=is_old)

    def _device(self, address: str) -> DeviceId | None:
        known = pci_address(address)
        return self._device_at(known) if known is not None else None


def _xid(code: int, device: DeviceId, text: str, is_old: bool) -> Message:
    section = Section.XID
    number = code
    actions = _ACTION.findall(text)
    if code == RECOVERY_ACTION_CHANGED and actions:
        # The line has the previous action first, and then the current one.
        section = Section.RECOVERY_ACTION
        number = int(actions[-1], 16)
    link = _LINK.search(text)
    return Message(
        section,
        number,
        device,
        SOURCE,
        text.strip(),
        part=f"link {int(link[1])}" if link is not None else "",
        is_fatal=re.search(r"\bFatal\b", text) is not None,
        is_old=is_old,
    )
