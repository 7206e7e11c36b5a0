"""A wall clock planted where a monotonic one belongs: each is found, by the harm that it does."""

from __future__ import annotations

import pytest
from random_faults import Kind
from violations import assert_found

from everstep.elastic.controller.base.events import Effect, Event, Tick
from everstep.elastic.leader.term import Term
from everstep.elastic.store.job_clock import JobClock


def test_deadlines_that_are_checked_by_a_wall_clock_are_found(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def handle(term: Term, revision: int, event: Event) -> list[Effect]:
        with monkeypatch.context() as patch:
            if isinstance(event, Tick):
                patch.setattr(JobClock, "now", lambda clock: clock.host.wall())
            return handled(term, revision, event)

    handled = Term._handle
    monkeypatch.setattr(Term, "_handle", handle)
    assert_found(monkeypatch, "is fenced, but works", Kind.CLOCK, Kind.CLOCK)


def test_times_that_are_taken_from_a_wall_clock_are_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(JobClock, "now", lambda clock: clock.host.wall())
    assert_found(monkeypatch, "is said to have taken", Kind.CLOCK)
