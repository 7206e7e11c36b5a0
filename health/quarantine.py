"""The quarantine of devices that fail repeatedly. This module is pure.

A failed device may return to the job. If it keeps failing, every return and every failure costs the
job a recovery. Such a device is excluded for a while, and the time doubles with every relapse. A
device's record is cleared after a whole window without a failure. That window starts at its return,
or at the end of its quarantine if that is later.

The first failure causes no quarantine, because a single failure is not flapping. A process failure
on a healthy device (TRANSIENT) says less about the device, so the first relapse of that kind causes
no quarantine either.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

from everstep.health.events import DeviceId, Severity
from everstep.health.formatting import duration
from everstep.health.policy import QuarantineSettings


@dataclass(frozen=True, slots=True)
class _Record:
    """A device's failures since its record was last cleared."""

    relapses: int = 0
    """The number of repeated failures that caused a quarantine."""
    pardoned: bool = False
    """Whether the device was spared a quarantine once, for a repeated failure that was transient.
    """
    returned_at: float | None = None
    """The time at which the device returned from its latest failure, or None if it has not."""
    release_at: float | None = None
    """The end of the latest quarantine, or None if there was none."""


class Quarantine:
    """The failure records and quarantines of all devices. `now` is a monotonic time in seconds."""

    def __init__(self, settings: QuarantineSettings) -> None:
        self._settings = settings
        self._records: dict[DeviceId, _Record] = {}

    def failed(self, device: DeviceId, severity: Severity, now: float) -> None:
        """Record a failure of the device or its process, even if the device is already down."""
        known = self._records.get(device)
        if known is None or self._is_forgiven(known, now):
            self._records[device] = _Record()
        elif severity is Severity.TRANSIENT and not known.pardoned:
            self._records[device] = replace(known, pardoned=True, returned_at=None)
        else:
            relapses = known.relapses + 1
            release_at = now + self._length(relapses)
            self._records[device] = _Record(relapses, known.pardoned, None, release_at)

    def returned(self, device: DeviceId, now: float) -> None:
        """Record that a process on the device is ready again, which starts its failure-free
        time."""
        known = self._records.get(device)
        if known is not None and known.returned_at is None:
            self._records[device] = replace(known, returned_at=now)

    def allowed(self, device: DeviceId, now: float) -> bool:
        """Return whether a plan may use the device."""
        release_at = self.release_at(device)
        return release_at is None or now >= release_at

    def held(self, now: float) -> frozenset[DeviceId]:
        """Return the quarantined devices, which no plan may use."""
        return frozenset(device for device in self._records if not self.allowed(device, now))

    def release_at(self, device: DeviceId) -> float | None:
        """Return the end time of the device's latest quarantine, or None if it had none."""
        known = self._records.get(device)
        return known.release_at if known is not None else None

    def reason(self, device: DeviceId, now: float) -> str:
        """Return an explanation, with numbers, of why the device may or may not be used at
        `now`."""
        known = self._records.get(device)
        if known is None or self._is_forgiven(known, now):
            return f"{device} has no recent failure"
        window = duration(self._settings.flap_window_seconds)
        failures = 1 + known.relapses + known.pardoned
        times = "once" if failures == 1 else f"{failures} times"
        if known.release_at is None or now >= known.release_at:
            return f"{device} failed {times}, which is forgotten after {window} without a failure"
        length = self._length(known.relapses)
        return (
            f"{device} failed {times} without staying healthy for {window} in between, so it is "
            f"quarantined for {duration(length)}"
        )

    def _is_forgiven(self, record: _Record, now: float) -> bool:
        if record.returned_at is None:
            return False
        # Time in quarantine proves nothing, because the device has no work then.
        on_trial_since = record.returned_at
        if record.release_at is not None:
            on_trial_since = max(on_trial_since, record.release_at)
        return now - on_trial_since >= self._settings.flap_window_seconds

    def _length(self, relapses: int) -> float:
        """Return the length of the quarantine, in seconds, after this many relapses."""
        # A float overflows at 1024 doublings.
        doublings = min(relapses - 1, 1000)
        length = self._settings.quarantine_seconds * 2.0**doublings
        return min(length, self._settings.quarantine_max_seconds)
