"""A fake hardware probe that reports given errors and readings, for fault injection and tests.

The health monitor handles these reports exactly like those of real hardware.
"""

from __future__ import annotations

import os
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import suppress

from everstep.health.events import DeviceId
from everstep.health.hardware_probe import HardwareProbe
from everstep.health.signals import HardwareSignal, Reading

REPEAT_SECONDS = 0.2


class Scripted(HardwareProbe):
    """A fake hardware probe that reports each given error once, and each reading until replaced."""

    name = "injected faults"
    seconds = REPEAT_SECONDS

    def __init__(self) -> None:
        self._news: deque[HardwareSignal] = deque()
        self._forgotten: deque[DeviceId] = deque()
        self._readings: dict[tuple[str, object, str], Reading] = {}
        self._reads, self._writes = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)

    def tell(self, signals: Iterable[HardwareSignal]) -> None:
        """Queue signals for the next reading. May be called from any thread."""
        self._news.extend(signals)
        os.write(self._writes, b".")

    def forget(self, device: DeviceId) -> None:
        """Stop repeating the readings of this device."""
        self._forgotten.append(device)

    def fileno(self) -> int | None:
        """Return a descriptor that becomes readable when signals are queued."""
        return self._reads

    def read(self, now: float) -> Iterator[HardwareSignal]:
        """Yield the queued messages, and all current readings."""
        with suppress(BlockingIOError):
            os.read(self._reads, 1 << 16)
        while self._forgotten:
            device = self._forgotten.popleft()
            self._readings = {k: r for k, r in self._readings.items() if r.device != device}
        while self._news:
            signal = self._news.popleft()
            if isinstance(signal, Reading):
                self._readings[signal.name, signal.device, signal.part] = signal
            else:
                yield signal
        yield from self._readings.values()

    def close(self) -> None:
        """Close the pipe."""
        os.close(self._reads)
        os.close(self._writes)
