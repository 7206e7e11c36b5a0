"""Divides a run's life into stretches, and says who is to blame for the time lost in each. Pure.

A stretch begins with an incident that stops training, or with one of the run's `transitions`.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Mapping, Sequence
from operator import attrgetter
from typing import Final, NamedTuple

from everstep.elastic.run_files.incident import KILLED, Incident
from everstep.elastic.run_files.incident_history import OF_PROCESSES
from everstep.elastic.run_files.timeline import Period
from everstep.elastic.run_files.transitions import Cause, Transition, TransitionKind
from everstep.health.events import FaultKind

OF_HARDWARE: Final = frozenset(FaultKind) - {*OF_PROCESSES, FaultKind.LOSS_ANOMALY}


class Blame(NamedTuple):
    """A cause, and for a failure the index of its incident, if it has one."""

    cause: Cause
    incident: int | None = None


class Stretch(NamedTuple):
    """The time from `start` until the next stretch, in which the job's size is `gpus`."""

    start: float
    at: float
    """The time of its incident or transition, for which the job may have paused earlier."""
    blame: Blame | None
    """Who has caused its pause, or None if that is no loss, as at the run's start and end."""
    gpus: int
    missing: Mapping[Blame, float]
    """The fractions of the throughput that are missing."""
    gone: Mapping[Blame, int]
    """The GPUs by which failures have shrunk a job that has a range of sizes."""


def stretches(
    transitions: Sequence[Transition], incidents: Sequence[Incident], pauses: Sequence[Period]
) -> Iterator[Stretch]:
    """Yield a run's stretches in order. It must have had a plan."""
    judge = _Judge(incidents, transitions[0].gpus)
    numbers = {id(incident): number for number, incident in enumerate(incidents)}
    # The sort is stable, so an incident precedes a transition of the same time.
    events: list[Incident | Transition] = [*incidents, *transitions]
    before = -math.inf
    for event in sorted(events, key=attrgetter("at")):
        if isinstance(event, Transition):
            judge.add_transition(event)
        elif event.stopped_training and before > -math.inf:
            judge.add_incident(numbers[id(event)])
        else:
            judge.add_warning(numbers[id(event)])
            continue
        paused_at = _start_of_pause(pauses, event.at)
        start = paused_at if paused_at > before else event.at
        before = event.at
        yield Stretch(start, event.at, judge.blame, judge.gpus, judge.missing, judge.gone)
    if pauses and pauses[-1].start > before:
        # The ranks are stopping, and the journal does not say yet what for.
        yield Stretch(pauses[-1].start, pauses[-1].end, None, judge.gpus, {}, judge.gone)


def _start_of_pause(pauses: Sequence[Period], at: float) -> float:
    index = bisect_right(pauses, at, key=attrgetter("start")) - 1
    return pauses[index].start if index >= 0 and at <= pauses[index].end else at


class _Judge:
    """Follows incidents and transitions. It replaces `missing` and `gone` when they change."""

    def __init__(self, incidents: Sequence[Incident], gpus: int) -> None:
        self.blame: Blame | None = None
        self.gpus = gpus
        self.missing: Mapping[Blame, float] = {}
        self.gone: Mapping[Blame, int] = {}
        self._incidents = incidents
        self._last = Transition(-math.inf, TransitionKind.RELAUNCH)
        self._awaits_response = False
        self._warning: Blame | None = None

    def add_incident(self, number: int) -> None:
        kind = self._incidents[number].kind
        is_users = self._last.is_reverted and kind not in (*OF_HARDWARE, KILLED)
        self.blame = Blame(Cause.OWN_CHANGES) if is_users else Blame(Cause.FAILURES, number)
        self._awaits_response = True

    def add_warning(self, number: int) -> None:
        if self._incidents[number].kind in OF_HARDWARE:
            self._warning = Blame(Cause.FAILURES, number)

    def add_transition(self, transition: Transition) -> None:
        match transition.kind:
            case TransitionKind.PLAN if self._last.kind is TransitionKind.RELAUNCH:
                self._begin_launch(transition)
            case TransitionKind.PLAN:
                self.blame = blame = self._blame_for_plan(transition)
                self._share_missing(transition, blame)
                self._resize(transition.gpus, blame)
            case TransitionKind.RELAUNCH:
                # Only its user launches a run again that has completed.
                self.blame = self.blame or Blame(Cause.OWN_CHANGES)
            case _:
                self.blame = self._blame_for_end(transition)
                self.missing, self.gone = {}, {}
        self._last = transition
        self._awaits_response = False
        self._warning = None

    def _is_recovering(self, at: float) -> bool:
        """Return whether the job has not trained since the incident that has the blame."""
        if self.blame is None or self.blame.incident is None:
            return self._awaits_response
        incident = self._incidents[self.blame.incident]
        is_over = incident.seconds is not None and incident.at + incident.seconds <= at
        return self._awaits_response or not is_over

    def _blame_for_end(self, transition: Transition) -> Blame | None:
        if transition.cause is Cause.FAILURES and self._is_recovering(transition.at):
            return self.blame
        # A job that has found a plan does not leave for lack of GPUs, but because its time is up.
        if transition.cause is Cause.QUEUE and self._lacks_plan():
            return self.blame
        return Blame(transition.cause) if transition.cause else None

    def _lacks_plan(self) -> bool:
        """Return whether no plan has followed the latest failure of the incident with the blame."""
        if self._awaits_response or self.blame is None or self.blame.incident is None:
            return self._awaits_response
        incident = self._incidents[self.blame.incident]
        return incident.stopped_training and (incident.failed_at or 0.0) > self._last.at

    def _blame_for_plan(self, transition: Transition) -> Blame:
        if self.blame and self._awaits_response:
            return self.blame
        if transition.cause is Cause.OWN_CHANGES or self._last.is_reverted:
            return Blame(Cause.OWN_CHANGES)
        if self.blame and self._is_recovering(transition.at):
            return self.blame
        # The pause in which GPUs return is part of what their loss has cost.
        if self.gone and transition.gpus > self.gpus:
            return next(iter(self.gone))
        if self.missing and transition.missing < self._last.missing:
            return self._largest(self._returned(transition) or self.missing)
        if transition.cause:
            return Blame(transition.cause)
        if self._warning is None and self.missing:
            return self._largest(self.missing)
        return self._warning or Blame(Cause.FAILURES)

    def _largest(self, among: Iterable[Blame]) -> Blame:
        return max(among, key=self.missing.__getitem__)

    def _returned(self, transition: Transition) -> list[Blame]:
        """Return the incidents that have cost throughput, and whose nodes are whole again."""
        lacking = {device.partition("/")[0] for device in transition.lost}
        return [
            blame
            for blame in self.missing
            if blame.incident is not None
            and (self._incidents[blame.incident].device or "").partition("/")[0] not in lacking
        ]

    def _begin_launch(self, transition: Transition) -> None:
        self.gpus = transition.gpus
        if transition.missing:
            cause = Cause.FAILURES if transition.lost else Cause.QUEUE
            is_known = self.blame and self.blame.incident is not None and transition.lost
            self.missing = {
                self.blame if self.blame and is_known else Blame(cause): transition.missing
            }

    def _share_missing(self, transition: Transition, blame: Blame) -> None:
        """Blame a loss of throughput on this transition, and credit a gain to returned GPUs."""
        shares = dict(self.missing)
        if transition.missing <= self._last.missing:
            returned = self._returned(transition)
            if self._awaits_response or len(returned) < len(shares):
                shares = {other: it for other, it in shares.items() if other not in returned}
        known = sum(shares.values())
        if transition.missing > known and (
            self._awaits_response or transition.missing > self._last.missing
        ):
            shares[blame] = shares.get(blame, 0.0) + transition.missing - known
        self.missing = shares if transition.missing else {}

    def _resize(self, gpus: int, blame: Blame) -> None:
        added = gpus - self.gpus
        self.gpus = gpus
        gone = dict(self.gone)
        if added < 0 and blame.cause is Cause.FAILURES:
            gone[blame] = gone.get(blame, 0) - added
        elif added < 0 and blame.cause is Cause.OWN_CHANGES:
            gone.clear()
        for owner, count in self.gone.items() if added > 0 else ():
            gone[owner] = max(0, count - added)
            added -= count - gone[owner]
        self.gone = {owner: count for owner, count in gone.items() if count}
