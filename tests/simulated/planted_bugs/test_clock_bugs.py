"""A wall clock planted where a monotonic one belongs: each is found, by the harm that it does."""

from __future__ import annotations

import pytest
from violations import first_violation

from everstep.elastic.controller.events import Effect, Event, Tick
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
    assert "is fenced, but works" in first_violation(since=8)[0]


def test_times_that_are_taken_from_a_wall_clock_are_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(JobClock, "now", lambda clock: clock.host.wall())
    assert "is said to have taken" in first_violation()[0]
