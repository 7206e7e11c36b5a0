"""When a worker saves a checkpoint, and when it gives one up."""

from __future__ import annotations

from typing import Any

import pytest
from builders import STEP_METRICS, VOTE
from machines import adopt
from stage import Stage, running

from everstep.elastic.checkpoint.manifest import CheckpointId, Tier
from everstep.elastic.protocol.messages import Adopt, Finalize, SaveRequested, SaveSkipped
from everstep.trainer.own_loop.worker import events
from everstep.trainer.own_loop.worker.events import Effect, Order, Progress
from everstep.trainer.own_loop.worker.machine import WorkerMachine
from everstep.trainer.own_loop.worker.trainable import StepOutcome

SHARED, LOCAL = frozenset({Tier.SHARED}), frozenset({Tier.LOCAL})


def machine(
    stage: Stage, replica: int = 0, slot: int = 0, every: int | None = None, **tiers: int
) -> Any:
    """The machine of the worker in a place, which runs 10 steps and has adopted the first plan.

    It saves after `every` steps for the shared tier, and as often as `tiers` say for others.
    """
    intervals = {Tier(tier): steps for tier, steps in tiers.items()}
    intervals |= {Tier.SHARED: every} if every is not None else {}
    member = stage.member(replica, slot)
    made = WorkerMachine(member, None, 10, intervals)  # type: ignore[arg-type]
    adopt(made, stage.plan)
    return made


def step(
    worker: WorkerMachine,
    *,
    save: bool | frozenset[Tier] = False,
    writing: int = 0,
    pause: bool = False,
) -> list[Effect]:
    """Run a step whose vote says this of saves; returns what follows its commit but its report."""
    worker.handle(Progress.STEP_BEGUN, 0.0)
    worker.handle(events.BoundaryReached(unmixed=False, compute_seconds=1.0), 0.0)
    worker.handle(Progress.GRADIENTS_REDUCED, 0.0)
    asked = save if isinstance(save, frozenset) else SHARED if save else frozenset()
    worker.handle(events.VoteHeld(VOTE, pause, asked, writing), 0.0)
    applied = events.StepApplied(StepOutcome(STEP_METRICS, None, None))
    report, *following = worker.handle(applied, 0.0)
    assert isinstance(report, events.Send | events.SendLater)
    return following


def saved(*steps: int) -> list[list[Effect]]:
    return [[events.Save(CheckpointId(each, 1))] if each in steps else [] for each in range(10)]


def test_a_worker_saves_after_each_interval_the_state_of_the_step_before() -> None:
    worker = machine(running(), every=4)
    assert [step(worker) for _ in range(10)] == saved(3, 7)


def test_without_an_interval_a_worker_saves_when_a_vote_says_that_some_rank_was_asked() -> None:
    worker = machine(running())
    assert [step(worker, save=each == 5) for each in range(10)] == saved(5)


def test_a_request_counts_until_a_later_step_is_saved() -> None:
    worker = machine(running())
    assert not worker.wants_save(Tier.SHARED)
    worker.receive(SaveRequested(1, -1, "the interval is over"))
    assert worker.wants_save(Tier.SHARED)
    step(worker)
    assert worker.wants_save(Tier.SHARED)
    step(worker, save=True)
    assert not worker.wants_save(Tier.SHARED)
    worker.receive(SaveRequested(1, 0, "it was sent before step 1 was saved"))
    assert not worker.wants_save(Tier.SHARED)
    worker.receive(SaveRequested(1, 1, "the save of step 1 failed"))
    assert worker.wants_save(Tier.SHARED)


def test_the_ranks_stop_after_the_checkpoint_with_which_the_job_ends() -> None:
    worker = machine(running())
    worker.receive(SaveRequested(1, -1, "the interval is over"))
    assert not worker.wants_pause
    worker.receive(SaveRequested(1, -1, "the job ends", last=True))
    assert worker.wants_pause
    assert step(worker, save=True, pause=True) == saved(0)[0]
    assert worker.awaits_plan and not worker.wants_pause


@pytest.mark.parametrize("generation", [0, 2])
def test_a_request_to_another_generation_does_not_count(generation: int) -> None:
    worker = machine(running())
    worker.receive(SaveRequested(generation, -1, ""))
    assert not worker.wants_save(Tier.SHARED)


def test_no_save_begins_while_a_rank_writes_the_one_before() -> None:
    worker = machine(running(), every=2)
    skipped = SaveSkipped(CheckpointId(1, 1), worker.member, 3)
    assert [step(worker), step(worker, writing=3)] == [[], [events.Send(skipped)]]
    assert [step(worker), step(worker)] == saved(3)[2:4]


def test_a_save_that_was_asked_for_waits_for_the_writers_and_is_reported_once() -> None:
    worker = machine(running())
    worker.receive(SaveRequested(1, -1, ""))
    skipped = [events.Send(SaveSkipped(CheckpointId(0, 1), worker.member, 1))]
    assert [step(worker, save=True, writing=1) for _ in range(3)] == [skipped, [], []]
    assert worker.wants_save(Tier.SHARED)
    assert step(worker, save=True) == saved(3)[3]
    assert not worker.wants_save(Tier.SHARED)


def test_only_the_first_rank_reports_that_a_save_was_left_out() -> None:
    stage = running()
    for replica, slot in ((0, 1), (1, 0), (1, 1)):
        assert step(machine(stage, replica, slot, every=1), writing=1) == []


def test_each_tier_has_its_own_interval_and_requests() -> None:
    worker = machine(running(), every=6, local=2)
    both = SHARED | LOCAL
    due = {1: LOCAL, 3: LOCAL, 5: both, 7: LOCAL, 9: LOCAL}
    expected = [[events.Save(CheckpointId(n, 1), due[n])] if n in due else [] for n in range(10)]
    assert [step(worker) for _ in range(10)] == expected

    worker = machine(running())
    worker.receive(SaveRequested(1, -1, "", tier=Tier.LOCAL))
    assert worker.wants_save(Tier.LOCAL) and not worker.wants_save(Tier.SHARED)
    worker.receive(SaveRequested(1, -1, ""))
    assert step(worker, save=LOCAL) == [events.Save(CheckpointId(0, 1), LOCAL)]
    assert worker.wants_save(Tier.SHARED) and not worker.wants_save(Tier.LOCAL)


def test_a_save_that_is_left_out_is_reported_for_each_tier() -> None:
    worker = machine(running(), local=1)
    id = [CheckpointId(each, 1) for each in range(3)]
    skipped = [
        [SaveSkipped(id[0], worker.member, 1, tier) for tier in (Tier.LOCAL, Tier.SHARED)],
        [SaveSkipped(id[1], worker.member, 1, Tier.LOCAL)],
    ]
    for messages in skipped:
        sent = step(worker, save=SHARED, writing=1)
        assert sent == [events.Send(message) for message in messages]


def test_on_the_disks_of_the_nodes_the_first_rank_of_each_finalizes() -> None:
    stage = running()
    finalize = Finalize(CheckpointId(3, 1), 77, Tier.LOCAL)
    finalizing = {
        each.member
        for each in stage.plan.placement
        if machine(stage, each.coordinate.replica, each.coordinate.slot).receive(finalize)
    }
    nodes = {each.member.device.node: each.member for each in reversed(stage.plan.placement)}
    assert len(nodes) == 2 and finalizing == set(nodes.values())


def test_the_last_step_and_one_before_a_pause_are_saved_too() -> None:
    worker = machine(running(), every=10)
    assert [step(worker) for _ in range(10)] == saved(9)
    worker = machine(running(), every=1)
    assert step(worker, pause=True) == saved(0)[0]
    assert worker.awaits_plan


def test_the_next_plan_gives_up_a_save_before_anything_changes() -> None:
    stage = running()
    worker, newcomer = machine(stage, every=1), stage.member(1, 1)
    step(worker, pause=True)
    stage.failed(newcomer)
    survivors = {each: worker.session for each in stage.placed if each != newcomer}
    stage.answers(survivors)
    assert stage.plan.generation == 2
    effects = worker.handle(Adopt(stage.plan), 0.0)
    assert effects[0] is Order.DROP_SAVE and len(effects) > 1
    assert Order.DROP_SAVE in worker.leave()


def test_the_first_rank_alone_finalizes_and_only_what_its_generation_saved() -> None:
    stage = running()
    finalize, older = Finalize(CheckpointId(3, 1), 77), Finalize(CheckpointId(3, 0), 77)
    worker = machine(stage)
    assert worker.receive(finalize) == [events.WriteManifest(stage.plan, finalize)]
    assert worker.receive(older) == []
    assert machine(stage, 0, 1).receive(finalize) == []
    waiting = WorkerMachine(worker.member, None, 10)  # type: ignore[arg-type]
    assert waiting.receive(finalize) == []


def test_orders_about_saves_mean_nothing_to_a_worker_that_awaits_a_plan() -> None:
    waiting = WorkerMachine(running().member(0, 0), None, 10)  # type: ignore[arg-type]
    assert waiting.handle(Finalize(CheckpointId(3, 1), 77), 0.0) == []
    assert waiting.handle(SaveRequested(1, -1, ""), 0.0) == []
