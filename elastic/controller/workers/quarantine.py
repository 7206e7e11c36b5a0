"""Bans the GPUs that fail repeatedly. This module is pure.

A failed GPU may return to the job. If it keeps failing, every return and every failure costs the
job a recovery. Such a GPU is *quarantined* for a while, and the time doubles with every relapse.
Its failures are forgotten after a whole window without one. That window starts at its return, or at
the end of its quarantine if that is later.

The first failure causes no quarantine, because a single failure is not flapping. A process failure
on a healthy GPU (TRANSIENT) says less about it, so the first relapse of that kind causes none
either.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Container, Iterable
from dataclasses import dataclass

from msgspec.structs import replace

from everstep.elastic.config.health import HealthConfig
from everstep.elastic.controller.base.events import Effect
from everstep.elastic.controller.workers.bans import Bans, grown
from everstep.elastic.protocol.bans import Ban, Source, Subject
from everstep.elastic.protocol.journal.failures import QuarantinedEntry
from everstep.health.events import DeviceId, FailureEvent, Severity
from everstep.health.formatting import duration


@dataclass(slots=True)
class _Flapping:
    """A GPU's failures since they were last forgotten."""

    relapses: int = 0
    """The number of those that caused a quarantine."""
    release_at: float = -math.inf
    returned_at: float = math.inf
    is_pardoned: bool = False


class Quarantine:
    """Counts the failures of each GPU, and adds its quarantines to `bans`."""

    def __init__(self, limits: HealthConfig, bans: Bans) -> None:
        self._limits = limits
        self._bans = bans
        self._gpus: dict[DeviceId, _Flapping] = {}

    def record_return(self, device: DeviceId, now: float) -> None:
        """Record that a GPU has a ready worker."""
        if gpu := self._gpus.get(device):
            gpu.returned_at = min(gpu.returned_at, now)

    def record_failures(self, failures: Iterable[FailureEvent], now: float) -> list[Effect]:
        """Count failures of GPUs or their processes, and return the entries of any quarantines."""
        return self._ban([it.device for it in failures if self._count(it, now)])

    def take_over(
        self,
        failures: Iterable[FailureEvent],
        excused: Container[str],
        is_ready: Callable[[DeviceId], bool],
        now: float,
    ) -> list[Effect]:
        """Count the stored `failures` again, and impose the bans that no leader has got to.

        The store has neither lost nodes nor returns, so each GPU is assumed to return at once.
        """
        # A rebooted host may report earlier times than before, but never earlier incarnations.
        in_order = sorted(failures, key=lambda failure: failure.incarnation)
        newest = {failure.device: failure for failure in in_order}
        for failure in in_order:
            # The clock of another host may be ahead.
            at = min(failure.at, now)
            if failure.id not in excused:
                self._count(failure, at)
            if failure is not newest[failure.device] or is_ready(failure.device):
                self.record_return(failure.device, at)
        due = {device for device, gpu in self._gpus.items() if gpu.release_at > now}
        return self._ban(sorted(due - self._bans.gpus(Source.QUARANTINE)))

    def _count(self, failure: FailureEvent, now: float) -> bool:
        """Count a failure, and return whether it earns a quarantine."""
        gpu = self._gpus.get(failure.device)
        window = self._limits.flap_window_seconds
        # Time in quarantine proves nothing, because the GPU has no work then.
        if gpu is None or now - max(gpu.returned_at, gpu.release_at) >= window:
            self._gpus[failure.device] = _Flapping()
            return False
        gpu.returned_at = math.inf
        if failure.severity is Severity.TRANSIENT and not gpu.is_pardoned:
            gpu.is_pardoned = True
            return False
        gpu.relapses += 1
        gpu.release_at = now + self._seconds(gpu)
        return True

    def _seconds(self, gpu: _Flapping) -> float:
        limits = self._limits
        return grown(limits.quarantine_seconds, 2, gpu.relapses - 1, limits.quarantine_max_seconds)

    def _ban(self, devices: Iterable[DeviceId]) -> list[Effect]:
        entries: list[Effect] = []
        # A lost node gets one ban, so that the record stays small after a large outage.
        together: defaultdict[float, list[str]] = defaultdict(list)
        for device in devices:
            gpu = self._gpus[device]
            name = str(device)
            together[gpu.release_at].append(name)
            reason = (
                f"{name} failed {1 + gpu.relapses + gpu.is_pardoned} times without staying healthy "
                f"for {duration(self._limits.flap_window_seconds)} in between, so it is "
                f"quarantined for {duration(self._seconds(gpu))}"
            )
            entries.append(QuarantinedEntry(device=name, release_at=gpu.release_at, reason=reason))
        ban = Ban(subject=Subject.GPUS, source=Source.QUARANTINE, reason="repeated failures")
        for until, names in together.items():
            self._bans.add(replace(ban, devices=tuple(names), until=until))
        return entries
