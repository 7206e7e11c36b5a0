"""The interface of hardware probes, each of which reads one source and yields signals.

They may be slow or hang, so the monitor reads them in a separate thread (`health.monitor`). An
agent checks its worker processes in its event loop instead (`health.probes.process`).
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterable

from everstep.health.signals import HardwareSignal


class ProbeAbsent(Exception):
    """This host lacks the source that a probe reads. The message says what is missing."""


class HardwareProbe(ABC):
    """A reader of hardware errors and measurements from one source, such as NVML or /dev/kmsg."""

    name: str
    """The probe's name in reports."""
    seconds: float
    """The interval between two readings."""

    def fileno(self) -> int | None:
        """Return a descriptor that becomes readable on new data, or None if the probe is polled."""
        return None

    @abstractmethod
    def read(self, now: float) -> Iterable[HardwareSignal]:
        """Return the probe's signals at the monotonic time `now`.

        Raises ProbeAbsent if this host lacks the source. Any other exception marks the probe as
        failing, and it is read again later.
        """

    def silent(self) -> Iterable[HardwareSignal]:
        """Return the signals to report if `read` hangs, which for most sources proves nothing."""
        return ()

    def close(self) -> None:  # noqa: B027
        """Release the probe's resources, if it has any."""
