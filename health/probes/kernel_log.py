"""The probe of the kernel log, which reads /dev/kmsg, or journald if that file is unreadable.

Lines that exist at the start date from before monitoring, and are marked as old. The job's GPUs are
not known yet at that time, so the driver's old lines are parsed again once they are. If the kernel
overwrites unread lines, the probe continues after the gap.
"""

from __future__ import annotations

import os
import re
import shutil
import stat
import subprocess
from collections import deque
from collections.abc import Iterator
from pathlib import Path

from everstep.health.events import DeviceId
from everstep.health.hardware_probe import HardwareProbe, ProbeAbsent
from everstep.health.kernel_lines import KernelLines
from everstep.health.probes.device_names import DeviceNames, driver_accelerators
from everstep.health.signals import HardwareSignal

SECONDS = 1.0
"""The polling interval for a log file that does not signal new data."""
MAX_BYTES = 1 << 20
"""The most bytes to read from the log at a time, because the other probes wait meanwhile."""
MAX_LINES = 10_000
_RECORD = re.compile(r"^\d+,\d+,\d+,[^;]*;")
"""The numbers before the text of a record of /dev/kmsg."""
JOURNAL = ("journalctl", "--dmesg", "--no-pager", "--output=cat", "--quiet")


class KernelLog(HardwareProbe):
    """The probe of the kernel log of the host whose files are under `root`."""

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
        # The driver's lines from before monitoring, and the GPUs known when they were last parsed.
        self._past: deque[str] = deque(maxlen=MAX_LINES)
        self._known: dict[DeviceId, str] = {}

    def fileno(self) -> int | None:
        """Return the log's descriptor, or None for a regular file, which is always readable."""
        is_plain = self._file is not None and stat.S_ISREG(os.fstat(self._file).st_mode)
        return None if is_plain else self._file

    def read(self, now: float) -> Iterator[HardwareSignal]:
        """Yield the messages logged since the last reading, or since boot on the first reading."""
        if self._file is None:
            self._names.learn(driver_accelerators(self._root))
            self._known = self._names.known
            yield from self._open()
        if (known := self._names.known) != self._known:
            self._known = known
            for line in self._past:
                yield from self._lines.read(line, is_old=True)
        for line in self._new_lines():
            # A record's properties follow it on lines that begin with a space.
            if not line.startswith(" "):
                yield from self._read_line(_RECORD.sub("", line, count=1))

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
                    f"Cannot read {path}: {error.strerror}. Give the agent this file and "
                    "CAP_SYSLOG (in Kubernetes, a privileged pod), or install journalctl."
                ) from None
        # Follow new lines before reading the old ones, so that no line is missed.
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
        while size < MAX_BYTES:
            try:
                data = os.read(self._file, 1 << 16)
            except BlockingIOError:
                self._is_old = False
                return
            except BrokenPipeError:
                # The kernel has overwritten unread records. The next read gets the oldest one left.
                continue
            if not data:
                self._is_old = False
                if self._journal is not None:
                    self.close()
                    raise OSError(
                        "journalctl exited. Check that the agent may read the kernel's messages."
                    )
                return
            size += len(data)
            *lines, self._rest = (self._rest + data).split(b"\n")
            self._rest = self._rest[-(1 << 16) :]
            for line in lines:
                yield line.decode(errors="replace")
