"""The probe of the host's memory, disk space, clock and number of GPUs."""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from everstep.health.hardware_probe import HardwareProbe
from everstep.health.probes.device_names import DeviceNames
from everstep.health.rules import Section
from everstep.health.signals import HardwareSignal, Message, Reading

_PRESSURE = re.compile(r"^some avg10=([\d.]+)", re.MULTILINE)
_OOM_KILLS = re.compile(r"^oom_kill (\d+)", re.MULTILINE)


class Host(HardwareProbe):
    """The probe of the host whose files are under `root`.

    `disks` are the directories that the job writes to. `wall_ahead` returns the seconds by which
    the wall clock is ahead of the job's clock.
    """

    name = "host"

    def __init__(
        self,
        names: DeviceNames,
        root: Path,
        seconds: float,
        disks: Sequence[Path],
        wall_ahead: Callable[[], float],
    ) -> None:
        self.seconds = seconds
        self._names = names
        self._root = root
        self._disks = disks
        self._wall_ahead = wall_ahead

    def read(self, now: float) -> Iterator[HardwareSignal]:
        """Yield the host's current readings, skipping those that this system does not provide."""
        if (pressure := self._find("proc/pressure/memory", _PRESSURE)) is not None:
            yield Reading("memory_pressure", None, pressure)
        if (kills := self._find("proc/vmstat", _OOM_KILLS)) is not None:
            yield Reading("oom_kills", None, kills)
        yield Reading("clock_offset", None, abs(self._wall_ahead()))
        for disk in self._disks:
            yield from self._read_disk(disk)
        expected = len(self._names.devices)
        there = len(self._names.listed)
        if self._names.known and there < expected:
            text = f"{there} of {expected} devices"
            yield Message(Section.CONDITION, "too_few_devices", None, self.name, text)

    def _read_disk(self, disk: Path) -> Iterator[HardwareSignal]:
        try:
            found = os.statvfs(disk)
        except OSError:
            # The directory does not exist yet, or the job stores nothing there.
            return
        if found.f_blocks:
            used = 100 * (1 - found.f_bavail / found.f_blocks)
            yield Reading("disk_full", None, used, str(disk))
        if found.f_flag & os.ST_RDONLY:
            yield Message(Section.CONDITION, "read_only", None, self.name, str(disk), str(disk))

    def _find(self, path: str, pattern: re.Pattern[str]) -> float | None:
        try:
            found = pattern.search((self._root / path).read_text(errors="replace"))
        except OSError:
            return None
        return float(found[1]) if found is not None else None
