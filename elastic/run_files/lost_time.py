"""The GPU-hours that a run has lost within a window, by cause and by incident. Pure.

The time breakdown says when time was lost (`elastic.run_files.timeline`), and the stretches say to
whom (`elastic.run_files.blame`). A second that was lost in several ways counts for the first of
them: as a pause, as a step that was taken back, as interrupted work, or as a step at reduced size.
"""

from __future__ import annotations

import math
from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise
from operator import attrgetter
from typing import Final, NamedTuple

from everstep.elastic.run_files.blame import Blame, Stretch, stretches
from everstep.elastic.run_files.incident import KILLED, Incident
from everstep.elastic.run_files.job_stats import JobStats
from everstep.elastic.run_files.last_hour import HOUR
from everstep.elastic.run_files.timeline import Period
from everstep.elastic.run_files.transitions import Cause, Transition, TransitionKind

ABANDONED_SECONDS: Final = 24 * HOUR
"""The time after which a run that has ended stops losing time, unless it is launched again."""


class IncidentCost(NamedTuple):
    """An incident, with the GPU-hours that it has cost within the window."""

    incident: Incident
    gpu_hours: float
    lost: Mapping[str, str | None]
    """The UUIDs of the devices that had no worker when the job responded."""


class LostTime(NamedTuple):
    """What a run has lost in a window, and the incidents that began in it or cost time in it."""

    gpu_hours: dict[Cause, float]
    incidents: list[IncidentCost]


def lost_time(stats: JobStats, since: float, now: float, *, is_silent: bool) -> LostTime:
    """Return what a run has lost between two Unix times. A silent job counts as killed."""
    transitions = list(stats.transitions.all)
    incidents = stats.history.incidents
    if transitions and is_silent:
        # The journal has the kill only once the run is launched again.
        kill = Incident(at=stats.last_at, kind=KILLED, cause="the job has stopped reporting")
        incidents = [*incidents, kill]
        transitions.append(Transition(stats.last_at, TransitionKind.VANISH, Cause.FAILURES))
    lost = _by_blame(stats, transitions, incidents, Period(since, now)) if transitions else {}
    by_cause = dict.fromkeys(Cause, 0.0)
    for blame, hours in lost.items():
        by_cause[blame.cause] += hours
    costs = []
    for number, incident in enumerate(incidents):
        hours = lost.get(Blame(Cause.FAILURES, number), 0.0)
        if hours or max(incident.at, incident.failed_at or 0.0) >= since:
            index = bisect_left(transitions, incident.at, key=attrgetter("at"))
            costs.append(
                IncidentCost(
                    incident, hours, transitions[index].lost if transitions[index:] else {}
                )
            )
    return LostTime(by_cause, costs)


def _by_blame(
    stats: JobStats,
    transitions: Sequence[Transition],
    incidents: Sequence[Incident],
    window: Period,
) -> dict[Blame, float]:
    timeline = stats.time_breakdown.timeline
    if transitions[-1].kind is not TransitionKind.PLAN:
        window = Period(window.start, min(window.end, transitions[-1].at + ABANDONED_SECONDS))
    pauses = stats.time_breakdown.pauses(window.end)
    ledger = _Ledger(list(stretches(transitions, incidents, pauses)), window)
    for period in (*pauses, *_stops(transitions, incidents, window.end)):
        for stretch, seconds in ledger.take(period):
            ledger.charge(stretch.blame, stretch.gpus * seconds)
    for period in timeline.discarded:
        is_own = period.end in stats.transitions.rollbacks_by_user
        blame = Blame(Cause.OWN_CHANGES) if is_own else ledger.at(period.end).blame
        for stretch, seconds in ledger.take(period):
            ledger.charge(blame, stretch.gpus * seconds)
    for period in timeline.interrupted:
        blame = ledger.after(period).blame
        for stretch, seconds in ledger.take(period):
            ledger.charge(blame, stretch.gpus * seconds * period.share)
    for period in timeline.reduced:
        for stretch, seconds in ledger.take(period):
            for blame, share in stretch.missing.items():
                part = period.share * share / sum(stretch.missing.values())
                ledger.charge(blame, stretch.gpus * seconds * part)
    # These GPUs are no part of the job's size, so nothing above has counted them.
    for stretch, seconds in ledger.split(window.start, window.end):
        for blame, gpus in stretch.gone.items():
            ledger.charge(blame, gpus * seconds)
    return ledger.gpu_hours


def _stops(
    transitions: Sequence[Transition], incidents: Sequence[Incident], now: float
) -> Iterator[Period]:
    """Yield the pauses that the time breakdown may lack: the present one, and any without hooks."""
    for transition, following in pairwise(transitions):
        if transition.kind is not TransitionKind.PLAN:
            yield Period(transition.at, following.at)
    # A user who has stopped a run may never want it back.
    if (
        transitions[-1].kind is not TransitionKind.PLAN
        and transitions[-1].cause is not Cause.OWN_CHANGES
    ):
        yield Period(transitions[-1].at, now)
    for incident in incidents:
        if not incident.has_seen_step:
            # Only a crash loop is open again after a start of the command.
            end = transitions[-1].at if incident.seconds is None else incident.at + incident.seconds
            yield Period(incident.at, end)


class _Ledger:
    """Hands out each second of a window once, and adds up what is charged for it."""

    def __init__(self, stretches: Sequence[Stretch], window: Period) -> None:
        self.gpu_hours = defaultdict[Blame, float](float)
        self._stretches = stretches
        self._starts = [stretch.start for stretch in stretches]
        # The beginnings and ends of the times that are still free, in turn.
        self._free = [window.start, max(window.start, window.end)]

    def at(self, time: float) -> Stretch:
        """Return the stretch that contains a time."""
        return self._stretches[max(0, bisect_right(self._starts, time) - 1)]

    def after(self, work: Period) -> Stretch:
        """Return the stretch whose incident or transition has interrupted some work."""
        index = bisect_right(self._starts, (work.start + work.end) / 2)
        return self._stretches[min(index, len(self._stretches) - 1)]

    def charge(self, blame: Blame | None, gpu_seconds: float) -> None:
        if blame is not None:
            self.gpu_hours[blame] += gpu_seconds / HOUR

    def take(self, period: Period) -> list[tuple[Stretch, float]]:
        """Return the seconds of a period that nothing has taken yet, by stretch."""
        if period.end <= period.start:
            return []
        first = bisect_right(self._free, period.start)
        last = bisect_left(self._free, period.end)
        head = [period.start] * (first % 2)
        tail = [period.end] * (last % 2)
        edges = [*head, *self._free[first:last], *tail]
        self._free[first:last] = [*head, *tail]
        parts = zip(edges[::2], edges[1::2], strict=True)
        return [piece for start, end in parts for piece in self.split(start, end)]

    def split(self, start: float, end: float) -> Iterator[tuple[Stretch, float]]:
        """Yield the seconds between two times by stretch."""
        first = max(0, bisect_right(self._starts, start) - 1)
        for index in range(first, bisect_left(self._starts, end)):
            following = self._starts[index + 1] if index + 1 < len(self._starts) else math.inf
            if (seconds := min(end, following) - max(start, self._starts[index])) > 0:
                yield self._stretches[index], seconds
