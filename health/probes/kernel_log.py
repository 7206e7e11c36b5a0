"""The kernel log as a probe: /dev/kmsg, or journald where that may not be read.

What is there at the start happened before anybody watched, and is marked as old. At that time it is
not known yet which accelerators the job uses, so the driver's old lines are read again when that is
known. A log that was overwritten before it was read has a gap: the rest still counts.
"""

from __future__ import annotations

import os
import re
import shutil
import stat
import subprocess
from collections import deque
from collections.abc import Iterable, Iterator
from pathlib import Path

from everstep.health.events import DeviceId
from everstep.health.kernel_lines import KernelLines
from everstep.health.probes.base import ProbeAbsent
from everstep.health.probes.device_names import DeviceNames, driver_accelerators
from everstep.health.signals import HardwareSignal

SECONDS = 1.0
"""Between two looks, where the file does not say that it has news."""
MOST_BYTES = 1 << 20
"""Read at once: other probes wait meanwhile."""
MOST_LINES = 10_000
_RECORD = re.compile(r"^\d+,\d+,\d+,[^;]*;")
"""The numbers before the text of a record of /dev/kmsg."""
JOURNAL = ("journalctl", "--dmesg", "--no-pager", "--output=cat", "--quiet")


class KernelLog:
    """The log of the host whose files are under `root`."""

    name = "kernel log"
    seconds = SECONDS

    def __init__(self, names: DeviceNames, root: Path) -> None:
        self._names = names
        self._root = root
        self._lines = KernelLines(names.at)
        self._file: int | None = None
        self._journal: subprocess.Popen[bytes] | None = None
        self._rest = b""
        self._is_old = True
        # What the driver wrote before anybody watched, and the accelerators that were known then.
        self._past: deque[str] = deque(maxlen=MOST_LINES)
        self._known: dict[DeviceId, str] = {}

    def fileno(self) -> int | None:
        """The open log, unless it is a plain file, which seems to have news at any time."""
        is_plain = self._file is not None and stat.S_ISREG(os.fstat(self._file).st_mode)
        return None if is_plain else self._file

    def read(self, now: float) -> Iterator[HardwareSignal]:
        """What was written since the last time; at first, since the node booted."""
        if self._file is None:
            self._names.learn(driver_accelerators(self._root))
            self._known = self._names.known
            yield from self._open()
        if (known := self._names.known) != self._known:
            self._known = known
            for line in self._past:
                yield from self._lines.read(line, is_old=True)
        for line in self._new_lines():
            # Properties of a record follow it, and begin with a space.
            if not line.startswith(" "):
                yield from self._read_line(_RECORD.sub("", line, count=1))

    def silent(self) -> Iterable[HardwareSignal]:
        """Nothing: a log says nothing about devices by being slow."""
        return ()

    def close(self) -> None:
        """Close the log."""
        if self._file is not None:
            os.close(self._file)
            self._file = None
        if self._journal is not None:
            self._journal.kill()
            self._journal.wait()
            self._journal = None

    def _read_line(self, line: str) -> Iterator[HardwareSignal]:
        if self._is_old and "NVRM" in line:
            self._past.append(line)
        yield from self._lines.read(line, is_old=self._is_old)

    def _open(self) -> Iterator[HardwareSignal]:
        path = self._root / "dev/kmsg"
        try:
            self._file = os.open(path, os.O_RDONLY | os.O_NONBLOCK)
            return
        except OSError as error:
            if shutil.which(JOURNAL[0]) is None:
                raise ProbeAbsent(
                    f"{path}: {error.strerror}; give the agent this file and CAP_SYSLOG "
                    "(in a pod: make it privileged), or "
                    "journalctl"
                ) from None
        # First the new lines, then the old ones, so that none is missing.
        self._journal = subprocess.Popen(
            [*JOURNAL, "--follow", "--lines=0"], stdout=subprocess.PIPE, stderr=subprocess.DEVNULL
        )
        assert self._journal.stdout is not None
        self._file = os.dup(self._journal.stdout.fileno())
        os.set_blocking(self._file, False)
        before = subprocess.run([*JOURNAL, "--boot"], capture_output=True, check=False)
        for line in before.stdout.decode(errors="replace").splitlines():
            yield from self._read_line(line)
        self._is_old = False

    def _new_lines(self) -> Iterator[str]:
        assert self._file is not None
        size = 0
        while size < MOST_BYTES:
            try:
                data = os.read(self._file, 1 << 16)
            except BlockingIOError:
                self._is_old = False
                return
            except BrokenPipeError:
                # The kernel has overwritten what was not read yet; the next record is there.
                continue
            if not data:
                self._is_old = False
                if self._journal is not None:
                    self.close()
                    raise OSError("journalctl ended; may it read the kernel's messages?")
                return
            size += len(data)
            *lines, self._rest = (self._rest + data).split(b"\n")
            self._rest = self._rest[-(1 << 16) :]
            for line in lines:
                yield line.decode(errors="replace")
