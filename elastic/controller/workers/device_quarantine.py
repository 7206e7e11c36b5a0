"""The quarantine of GPUs that fail too often, and its journal entries. This module is pure.

A quarantined GPU gets no work for a while. `health.quarantine` decides that from the times at which
the GPU failed and returned to service, which the leading controller measures with its own clock.

The failures are kept in the store, with the times that their hosts recorded. A quarantine therefore
survives a change of leader with the same remaining time, apart from clock skew between hosts. The
store does not record when a GPU returned or when a node was lost.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

from everstep.elastic.controller.base.events import Effect
from everstep.elastic.protocol.journal.failures import QuarantinedEntry, QuarantineOverEntry
from everstep.elastic.protocol.messages import Failed
from everstep.health.events import DeviceId, FailureEvent, Severity
from everstep.health.policy import QuarantineSettings
from everstep.health.quarantine import Quarantine


class DeviceQuarantine:
    """The history of GPU failures and returns to service, which decides on quarantines."""

    def __init__(self, settings: QuarantineSettings) -> None:
        self._quarantine = Quarantine(settings)
        self._journaled: frozenset[DeviceId] = frozenset()
        self._excused: set[str] = set()

    def held(self, now: float) -> frozenset[DeviceId]:
        """Return the quarantined devices."""
        return self._quarantine.held(now)

    def release_times(self, now: float) -> dict[DeviceId, float]:
        """Return the time at which each quarantined device may be used again."""
        return {device: self._quarantine.release_at(device) or now for device in self.held(now)}

    def record_failure(self, failure: FailureEvent, now: float) -> list[Effect]:
        """Record the failure of a device or its process, which may quarantine the device."""
        return self.blame(failure.device, failure.severity, now)

    def blame(self, device: DeviceId, severity: Severity, now: float) -> list[Effect]:
        """Count one failure against a device, and return the journal entry of any quarantine."""
        quarantine = self._quarantine
        quarantine.failed(device, severity, now)
        if quarantine.allowed(device, now):
            return []
        self._journaled |= {device}
        release_at = quarantine.release_at(device)
        assert release_at is not None
        return [
            QuarantinedEntry(
                device=str(device),
                release_at=release_at,
                reason=quarantine.reason(device, now),
            )
        ]

    def record_return(self, device: DeviceId, now: float) -> None:
        """Record that a GPU has a ready worker process again after a failure."""
        self._quarantine.returned(device, now)

    def excuse(self, failures: Iterable[FailureEvent]) -> None:
        """Have `take_over` skip these failures, which the previous leader did not count."""
        self._excused.update(failure.id for failure in failures)

    def take_over(
        self, failures: Sequence[Failed], is_ready: Callable[[DeviceId], bool], now: float
    ) -> None:
        """Rebuild the previous leader's quarantines from the stored `failures`, in any order.

        Each device is assumed to have returned at once, so its quarantine ends a little earlier
        than under a leader that saw it return.
        """
        # A rebooted host may report earlier times than before, but never earlier incarnations.
        in_order = sorted(failures, key=lambda failed: failed.failure.incarnation)
        newest = {failed.failure.device: failed.failure.id for failed in in_order}
        for failed in in_order:
            # The clock of another host may be ahead.
            failure = failed.failure
            at = min(failed.failure.at, now)
            if failure.id not in self._excused:
                self._quarantine.failed(failure.device, failure.severity, at)
            if failure.id != newest[failure.device] or is_ready(failure.device):
                self._quarantine.returned(failure.device, at)
        self._journaled = self.held(now)

    def release(self, now: float) -> list[Effect]:
        """Return the journal entries for the GPUs whose quarantine is over."""
        held = self.held(now)
        over = self._journaled - held
        self._journaled = held
        return [QuarantineOverEntry(device=str(device)) for device in sorted(over)]
