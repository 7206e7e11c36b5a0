"""Planted bugs in candidates and terms: each is found, by the invariant that it breaks."""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from dataclasses import replace
from typing import Any

import pytest
from random_faults import Kind
from sim_store import SimStore
from violations import assert_found

from everstep.elastic.controller.base.events import Effect, Event, Finish
from everstep.elastic.controller.takeover import JobSnapshot, read_snapshot
from everstep.elastic.leader.election import Leadership, elected
from everstep.elastic.leader.roll_call import RollCall
from everstep.elastic.leader.term import Term
from everstep.elastic.protocol.messages import StoreMessage
from everstep.elastic.store.port import Guard, Store


def test_a_write_whose_guard_is_not_checked_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    def unguarded(store: SimStore, guard: Guard) -> bool:
        return True

    monkeypatch.setattr(SimStore, "holds", unguarded)
    assert_found(monkeypatch, "not leading")


def test_a_leader_that_writes_without_its_guard_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    @asynccontextmanager
    async def unguarded(*args: Any) -> AsyncIterator[Leadership]:
        async with elected(*args) as leadership:
            await leadership.claim_files()
            leadership.guard, leadership._claimed_at = None, math.inf
            yield leadership

    monkeypatch.setattr("everstep.elastic.leader.candidate.elected", unguarded)
    assert_found(monkeypatch, "not leading")


def test_a_take_over_that_forgets_the_answers_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    def forgetful(messages: Iterable[StoreMessage]) -> JobSnapshot:
        return replace(read_snapshot(messages), reports=())

    monkeypatch.setattr("everstep.elastic.leader.candidate.read_snapshot", forgetful)
    assert_found(monkeypatch, "is fenced, but answered")


def test_a_take_over_that_forgets_who_failed_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    def forgetful(messages: Iterable[StoreMessage]) -> JobSnapshot:
        return replace(read_snapshot(messages), failures=())

    monkeypatch.setattr("everstep.elastic.leader.candidate.read_snapshot", forgetful)
    assert_found(monkeypatch, "the journal lacks|are placed|^stuck", Kind.KILL, Kind.LEADER_KILL)


def test_a_change_that_is_handled_by_two_terms_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    handle = Term._handle

    def again(term: Term, revision: int, event: Event) -> list[Effect]:
        """The snapshot has the change already, and only the files may lack it."""
        with monkeypatch.context() as patch:
            patch.setattr(term, "_begins_at", 0)
            return handle(term, revision, event)

    monkeypatch.setattr(Term, "_handle", again)
    assert_found(monkeypatch, "the file of the journal has twice")


def test_an_event_that_is_handled_before_the_last_ones_effects_are_written_is_found(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def overlapping(term: Term) -> Finish:
        begun = term._controller.begin(term._recorder.journaled, term._clock.now())
        performing = [asyncio.create_task(term._perform(begun))]
        while True:
            revision, event = await term._events.get()
            effects = term._handle(revision, event)
            performing.append(asyncio.create_task(term._perform(effects)))
            await asyncio.sleep(0)
            term._handled = max(term._handled, revision)
            for finish in (task.result() for task in performing if task.done()):
                if finish is not None:
                    return finish

    monkeypatch.setattr(Term, "_work", overlapping)
    assert_found(monkeypatch, "is written twice|the journal lacks|was announced after")


def test_a_position_ahead_of_reports_that_wait_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Term, "_written", property(lambda term: term._handled))
    assert_found(monkeypatch, "the files have the steps", Kind.FILL_DISK, Kind.LEADER_KILL)


def test_a_term_that_reads_no_change_from_before_it_is_found(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    begin = Term.__init__

    def late(term: Term, store: Store, *args: Any, **kwargs: Any) -> None:
        begin(term, store, *args, **{**kwargs, "written_to": kwargs["begins_at"]})

    monkeypatch.setattr(Term, "__init__", late)
    assert_found(monkeypatch, "the files have the steps")


def test_a_term_that_ends_before_it_wrote_all_reports_is_found(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def nothing(term: Term) -> None:
        return

    monkeypatch.setattr(Term, "_replay", nothing)
    assert_found(monkeypatch, "the files have the steps")


def test_the_end_of_an_agents_lease_that_is_not_passed_on_is_found(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("everstep.elastic.leader.term.node_of_agent", lambda job, key: None)
    assert_found(monkeypatch, "has had no record", Kind.AGENT_STOP)


def test_a_leader_that_waits_for_an_agent_without_end_is_found(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(RollCall, "_due", lambda roll: [])
    assert_found(monkeypatch, "has had no record", Kind.AGENT_CUT)
