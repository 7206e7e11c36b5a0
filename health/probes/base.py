"""The interfaces of probes, each of which reads one source and yields signals.

There are two kinds. An agent polls its process probes in its event loop, and turns their signals
into failures (`health.classify`). Hardware probes may be slow or hang, so the monitor reads them in
a separate thread (`health.monitor`). A process exit needs no polling. It is read once, when the
operating system reports it (`health.probes.process.read_exit`).
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Protocol

from everstep.health.classify import Signal
from everstep.health.signals import HardwareSignal


class Probe(Protocol):
    """A check of the worker processes, such as for hangs, that a node's agent polls."""

    def poll(self, now: float) -> Sequence[Signal]:
        """Return the signals that are new at the monotonic time `now`, each only once.

        This must return at once, because an event loop waits for it. It must not raise if the
        source is unreadable, because that says nothing about the devices.
        """


class ProbeAbsent(Exception):
    """This host lacks the source that a probe reads. The message says what is missing."""


class HardwareProbe(Protocol):
    """A reader of hardware errors and measurements from one source, such as NVML or /dev/kmsg."""

    @property
    def name(self) -> str:
        """The probe's name in reports."""

    @property
    def seconds(self) -> float:
        """The interval between two readings."""

    def fileno(self) -> int | None:
        """Return a descriptor that becomes readable on new data, or None if the probe is polled."""

    def read(self, now: float) -> Iterable[HardwareSignal]:
        """Return the probe's signals at the monotonic time `now`.

        Raises ProbeAbsent if this host lacks the source. Any other exception marks the probe as
        failing, and it is read again later.
        """

    def silent(self) -> Iterable[HardwareSignal]:
        """Return the signals to report if `read` hangs."""

    def close(self) -> None:
        """Release the probe's resources."""
