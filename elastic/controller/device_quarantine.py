"""Which devices are quarantined for failing too often, and the journal's entries about it.

Pure. `health.quarantine` judges a device by its failures and its returns. A leader counts from when
it learns of them, by its own clock. The failures are in the store, so a new leader judges by the
same ones, at the times that their hosts gave them: a quarantine goes on for as long as was left of
it, give or take what the hosts' clocks differ by. Returns of a device and losses of a node are not
stored.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from everstep.elastic.controller.events import Effect
from everstep.elastic.protocol.journal.failures import QuarantinedEntry, QuarantineOverEntry
from everstep.elastic.protocol.messages import Failed
from everstep.health.events import DeviceId, FailureEvent
from everstep.health.policy import QuarantineSettings
from everstep.health.quarantine import Quarantine


class DeviceQuarantine:
    """The failures and returns of the devices of a job."""

    def __init__(self, settings: QuarantineSettings) -> None:
        self._quarantine = Quarantine(settings)
        self._journaled: frozenset[DeviceId] = frozenset()

    def held(self, now: float) -> frozenset[DeviceId]:
        """The devices that are quarantined."""
        return self._quarantine.held(now)

    def record_failure(self, failure: FailureEvent, now: float) -> list[Effect]:
        """A device, or the process on it, failed."""
        device, quarantine = failure.device, self._quarantine
        quarantine.failed(device, failure.severity, now)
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
        """A process on the device is ready."""
        self._quarantine.returned(device, now)

    def take_over(
        self, failures: Sequence[Failed], is_ready: Callable[[DeviceId], bool], now: float
    ) -> None:
        """Learn what a former leader knew, from the stored `failures`, in any order.

        Each device is taken to have returned at once, so its quarantine ends a little earlier than
        with a leader that saw it return.
        """
        # A host that booted anew may give earlier times than before, but no earlier incarnations.
        in_order = sorted(failures, key=lambda failed: failed.failure.incarnation)
        newest = {failed.failure.device: failed.failure.id for failed in in_order}
        for failed in in_order:
            # The clock of another host may be ahead.
            failure, at = failed.failure, min(failed.failure.at, now)
            self._quarantine.failed(failure.device, failure.severity, at)
            if failure.id != newest[failure.device] or is_ready(failure.device):
                self._quarantine.returned(failure.device, at)
        self._journaled = self.held(now)

    def release(self, now: float) -> list[Effect]:
        """Report the devices whose quarantine is over."""
        held = self.held(now)
        over, self._journaled = self._journaled - held, held
        return [QuarantineOverEntry(device=str(device)) for device in sorted(over)]
