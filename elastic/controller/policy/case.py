"""What the table knows about a failed plan, and whom that makes a suspect."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from everstep.elastic.controller.policy.history import LOSSES, History
from everstep.elastic.controller.workers.bans import Bans, timed
from everstep.elastic.protocol.attempts import ErrorKind
from everstep.elastic.protocol.bans import Ban, Source, Subject
from everstep.health.error_causes import OF_PEER_MEMORY
from everstep.health.events import DeviceId

PEER_ACCESS_ATTEMPTS: Final = 3
FRESH_LOOK: Final = 4
"""While a job waits, every so many attempts it looks for a suspect in the last ones alone. A file
server that comes back may leave one node with a stale mount."""


@dataclass(frozen=True)
class Case(History):
    """All that a row looks at."""

    bans: Bans
    now: float

    @property
    def takes_fresh_look(self) -> bool:
        """Whether the older attempts of a long series are disregarded this time."""
        is_waiting = self.awaits_end_of_outage or self.has_restarts_left
        return is_waiting and bool(self.series) and len(self.series) % FRESH_LOOK == 0

    @property
    def is_explained(self) -> bool:
        """Whether the pair test has found the cause of the latest error."""
        return self.may_be_network and (self.job.is_network_down or bool(self.job.bad_nodes))

    @property
    def is_bad_peer_access(self) -> bool:
        """Whether the ranks connect each time, only to get CUDA's error 226 in the same step."""
        last = self.in_same_step[-PEER_ACCESS_ATTEMPTS:]
        count = sum(bool(OF_PEER_MEMORY.search(attempt.error.text)) for attempt in last)
        return count == PEER_ACCESS_ATTEMPTS and not self.is_explained

    @property
    def awaits_end_of_outage(self) -> bool:
        """Whether waiting may still cure the errors."""
        return super().awaits_end_of_outage and not self.is_bad_peer_access

    @property
    def suspects_hooks(self) -> bool:
        """Whether everstep's part in the ranks may cause the error, whatever its frames say."""
        error = self.latest.error
        if not self.job.sees_steps or error.is_in_read or self.is_explained:
            return False
        if any(it.error.kind is ErrorKind.STORAGE for it in self.stuck):
            return False
        if self.fails_in_save:
            return True
        if self.job.is_at_start_of_launch:
            return error.kind not in (*LOSSES, ErrorKind.RESULT)
        return error.kind is ErrorKind.CRASH

    def new_ban(self, subject: Subject, reason: str, devices: Sequence[DeviceId] = ()) -> Ban:
        """Return a ban that lasts longer the more often its subject has been banned."""
        ban = Ban(
            subject=subject,
            source=Source.FAILURES,
            reason=reason,
            devices=tuple(map(str, devices)),
            generation=self.latest.generation,
        )
        return timed(ban, self.bans.expired, self.job.limits.flap_window_seconds, self.now)


def is_cleared(ban: Ban, history: History) -> bool:
    """Return whether the error that led to a ban has come back without the ban's subject."""
    latest = history.latest
    alike = history.alike
    if ban.source is not Source.FAILURES or len(alike) < 2 or latest.only_saved:
        return False
    match ban.subject:
        case Subject.IN_PLACE:
            return alike[0].generation < ban.generation < latest.generation
        case Subject.SMALL_LAYOUTS | Subject.FEWER_REPLICAS if latest.missing_gpus:
            return False
        case Subject.REDUCED_TP | Subject.MICROBATCH_GROUP if latest.error.kind is ErrorKind.MEMORY:
            return False
        case _:
            is_elsewhere = set(ban.devices).isdisjoint(map(str, latest.error.devices))
            return is_elsewhere and any(it.generation == ban.generation for it in alike)


def ways_around_bug(case: Case) -> Iterator[str | None]:
    """Yield the features without which the latest bug may not occur, the cheapest first."""
    latest = case.latest
    feature = latest.error.bug_in
    is_in_recovery = case.job.loads_snapshot and latest.step <= (latest.first_step or 0)
    may_be_layout = feature == Subject.SNAPSHOTS and is_in_recovery
    if not may_be_layout:
        yield feature
    if latest.had_guests:
        yield Subject.REDUCED_TP.value
    if latest.missing_gpus:
        yield Subject.FEWER_REPLICAS.value
    if may_be_layout:
        yield feature


def suspected_gpus(case: Case) -> list[DeviceId]:
    """Return the fewest GPUs that may have caused the errors, and that the job can try without."""
    banned = {name for ban in case.bans.active if ban.generation for name in ban.devices}
    for devices in _explanations(case):
        is_new = not banned.issuperset(map(str, devices))
        # An error on most nodes would follow the job onto the rest.
        nodes = {device.node for device in devices}
        are_few = len(nodes) == 1 or 2 * len(devices) <= len(case.job.devices)
        if is_new and are_few and case.job.throughput_without(devices):
            return sorted(devices)
    return []


def _explanations(case: Case) -> Iterator[frozenset[DeviceId]]:
    """Yield the sets of GPUs that would explain the errors, the most likely first."""
    if not case.series:
        names = set(map(str, case.latest.error.devices)) if case.alike else set()
        for ban in case.bans.expired:
            if names and ban.source is Source.FAILURES and names.issubset(ban.devices):
                yield frozenset(it for it in case.job.devices if str(it) in ban.devices)
        return
    if any(it.error.same_crashes > max(1, len(case.job.devices) / 2) for it in case.series):
        # In the other attempts, the first rank to crash has only ended the rest sooner.
        return
    had_it = [frozenset(attempt.error.devices) for attempt in case.series]
    nodes = [{device.node for device in devices} for devices in had_it]
    if case.latest.error.kind is not ErrorKind.STORAGE:
        yield frozenset.intersection(*had_it)
    yield case.job.gpus_of(set.intersection(*nodes))
    if case.takes_fresh_look:
        yield case.job.gpus_of(set.union(*nodes[1 - FRESH_LOOK :]))
