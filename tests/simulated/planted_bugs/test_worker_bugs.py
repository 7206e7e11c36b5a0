"""Planted bugs in what a worker decides: each is found, by the invariant that it breaks."""

from __future__ import annotations

from collections.abc import Callable, Generator
from dataclasses import replace
from typing import Any

import msgspec
import pytest
from links import Broken
from sim_gradient import Gradient
from sim_process import Wait
from sim_worker import SimWorker
from violations import first_violation

from everstep.elastic.protocol.messages import Adopt, Quiesce, Quiesced
from everstep.elastic.protocol.plan import Plan
from everstep.health.heartbeat import Activity
from everstep.ntp.layout.groups import Coordinate
from everstep.trainer.own_loop.planning.session import Session
from everstep.trainer.own_loop.worker import events, machine
from everstep.trainer.own_loop.worker.events import Effect, Event, Order, Progress
from everstep.trainer.own_loop.worker.machine import WorkerMachine

pytestmark = pytest.mark.chaos

Handler = Callable[[WorkerMachine, Any, float], list[Effect]]
Change = Callable[[WorkerMachine, Event, list[Effect]], list[Effect]]


def plant(
    monkeypatch: pytest.MonkeyPatch, activity: Activity, event: object, change: Change
) -> None:
    """Let `change` see and alter what the machine's handler of an event decides."""
    handler = machine._TABLE[activity, event]

    def planted(decided: WorkerMachine, event: Any, now: float) -> list[Effect]:
        return change(decided, event, handler(decided, event, now))

    monkeypatch.setitem(machine._TABLE, (activity, event), planted)  # type: ignore[arg-type]


# Which plans are adopted.


def test_a_stale_plan_that_is_adopted_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(WorkerMachine, "may_adopt", lambda decided, plan: True)
    found = first_violation()[0]
    # A worker that acts on it alone waits for others, and is not there when these wait for it.
    signs = ("overtaken by", "stuck", "but answered", "a drain alone")
    assert any(words in found for words in signs)


# What an interrupted step and an interrupted change of layout become.


def test_shards_that_count_and_are_discarded_are_found(monkeypatch: pytest.MonkeyPatch) -> None:
    def discard(decided: WorkerMachine, event: Event, effects: list[Effect]) -> list[Effect]:
        return [Order.DISCARD if effect == Order.PROMOTE else effect for effect in effects]

    plant(monkeypatch, Activity.AWAITING_PLAN, Adopt, discard)
    found = first_violation()[0]
    signs = ("is to send", "differ from the reference", "too much or too little")
    assert any(words in found for words in signs), found


def test_a_decided_step_that_a_survivor_does_not_apply_is_found(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    settle = WorkerMachine._settle

    def skip(decided: WorkerMachine, plan: Plan) -> list[Effect]:
        behind = decided.session.committed < plan.resume_step - 1
        if decided.layout_generation and behind and plan.survives(decided.member):
            decided.session = replace(Session(), committed=plan.resume_step - 1)
        return settle(decided, plan)

    monkeypatch.setattr(WorkerMachine, "_settle", skip)
    found = first_violation()[0]
    assert "differ from the reference" in found or "went from step" in found, found


def test_received_shards_that_an_answer_leaves_out_are_found(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def leave_out(decided: WorkerMachine, event: Event, effects: list[Effect]) -> list[Effect]:
        (answer,) = effects
        assert isinstance(answer, events.Send) and isinstance(answer.message, Quiesced)
        held = answer.message.step_progress
        if held is None:
            return effects
        less = replace(held, pending_generation=0)
        return [events.Send(msgspec.structs.replace(answer.message, step_progress=less))]

    plant(monkeypatch, Activity.AWAITING_PLAN, Quiesce, leave_out)
    found = first_violation(since=345)[0]
    assert "all is held" in found or "hold none of it" in found, found


def test_a_newcomer_that_counts_its_own_steps_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    def count(decided: WorkerMachine, event: Event, effects: list[Effect]) -> list[Effect]:
        assert decided.plan is not None
        if not decided.plan.survives(decided.member) and decided.pending_generation:
            decided.session = Session()
        return effects

    plant(monkeypatch, Activity.RESHARD, Progress.SHARDS_EXCHANGED, count)
    found = first_violation()[0]
    assert "differ from the reference" in found or "holds step" in found, found


def test_a_donor_that_hangs_up_behind_the_barrier_is_found(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def hang_up(decided: WorkerMachine, event: Event, effects: list[Effect]) -> list[Effect]:
        return [*effects, Order.CLOSE_GROUPS] if decided.plan is None else effects

    plant(monkeypatch, Activity.RESHARD, Progress.BARRIER_PASSED, hang_up)
    assert first_violation()[0].startswith("a drain alone")


def test_a_worker_that_tells_of_no_broken_connection_is_found(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def silent(decided: WorkerMachine, event: Event, effects: list[Effect]) -> list[Effect]:
        return [effect for effect in effects if not isinstance(effect, events.Send)]

    for activity in Activity:
        if activity is not Activity.AWAITING_PLAN:
            plant(monkeypatch, activity, events.Interrupted, silent)
    found = first_violation()[0]
    assert found == "stuck" or "is left waiting" in found, found


# Which groups go on.


def test_a_tensor_group_kept_by_a_worker_that_left_the_vote_or_barrier_is_found(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(WorkerMachine, "may_keep_groups", lambda decided: True)
    found = first_violation()[0]
    assert "is fenced, but works" in found


def test_a_tensor_group_kept_behind_the_vote_alone_is_found(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def in_vote_alone(decided: WorkerMachine) -> bool:
        return decided.activity is not Activity.VOTE

    monkeypatch.setattr(WorkerMachine, "may_keep_groups", in_vote_alone)
    found = first_violation()[0]
    assert "is fenced, but works" in found


def test_a_group_that_is_kept_although_everybody_waits_in_it_is_found(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    receive = WorkerMachine.receive

    def keep(decided: WorkerMachine, message: object) -> list[Effect]:
        if isinstance(message, Quiesce):
            message = msgspec.structs.replace(message, abort_all=False)
        return receive(decided, message)

    monkeypatch.setattr(WorkerMachine, "receive", keep)
    found = first_violation(since=90)[0]
    assert "is fenced, but works" in found or "is left waiting" in found


# Which gradients go on.


def test_gradients_that_are_kept_although_a_sync_began_are_found(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    reach = machine._TABLE[Activity.COMPUTING, events.BoundaryReached]

    def always(decided: WorkerMachine, event: Any, now: float) -> list[Effect]:
        return reach(decided, replace(event, unmixed=True), now)

    key = Activity.COMPUTING, events.BoundaryReached
    monkeypatch.setitem(machine._TABLE, key, always)  # type: ignore[arg-type]
    assert "spoiled gradients" in first_violation()[0]


def test_gradients_that_are_cleared_although_they_count_are_found(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def forget(gradient: Gradient, *args: Any) -> None:
        begin(gradient, *args)
        gradient.samples = []

    begin = Gradient.begin
    monkeypatch.setattr(Gradient, "begin", forget)
    found = first_violation()[0]
    assert "computed from the samples" in found or "had" in found


# Workers that nobody reaches.


def test_a_node_that_is_cut_off_and_commits_alone_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    vote = SimWorker.vote

    def alone(
        worker: SimWorker, plan: Plan, place: Coordinate
    ) -> Generator[Wait, Any, tuple[float, ...]]:
        """A worker that has lost both the others and the store takes the rest for dead."""
        try:
            return (yield from vote(worker, plan, place))
        except Broken:
            agent = worker.world.agents[worker.member.device.node]
            if worker.world.store.reaches(agent.process):
                raise
            return float(worker.world.shape.global_batch_size), 0.0, 0.0, 0.0, 0.0

    monkeypatch.setattr(SimWorker, "vote", alone)
    found = first_violation(since=61)[0]
    assert "are prepared" in found or "resumed at" in found
