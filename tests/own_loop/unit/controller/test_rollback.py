"""A rollback to a checkpoint also rolls back the job's step counters."""

from __future__ import annotations

import pytest
from builders import committed, job_shape, step_done
from journals import journaled
from msgspec.structs import replace
from stage import Stage

from everstep.elastic.checkpoint.manifest import CheckpointId
from everstep.elastic.config.checkpoint import CheckpointConfig
from everstep.elastic.controller.events import Effect
from everstep.elastic.controller.phases import Phase
from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.messages import CheckpointRefused, NodeProgress, RecoveryPhase
from everstep.elastic.protocol.plan import StateSource
from everstep.elastic.protocol.topology import Member

OLD, NEW = CheckpointId(2, 1), CheckpointId(4, 1)
SAVING = CheckpointConfig(every_steps=1000, keep=5)


def entries(effects: list[Effect], event: str) -> list[JournalEntry]:
    return [each for each in effects if isinstance(each, JournalEntry) and each.event == event]


def saved(*checkpoints: CheckpointId) -> Stage:
    """A job behind step 7 that has these checkpoints."""
    stage = Stage(job_shape(steps=20), checkpoints=SAVING)
    stage.found()
    stage.start()
    for step in range(8):
        stage.steps(step)
    stage.found(*checkpoints)
    return stage


def forget(stage: Stage) -> list[Effect]:
    """All replicas lose their second slot; the others hold step 7."""
    lost = [place.member for place in stage.plan.placement if place.coordinate.slot == 1]
    others = [member for member in stage.placed if member not in lost]
    for member in lost:
        stage.failed(member)
    return stage.answers({member: committed(7) for member in others})


def refuse(stage: Stage, member: Member, checkpoint: CheckpointId) -> list[Effect]:
    refused = CheckpointRefused(stage.plan.generation, member, checkpoint, "s0.distcp is missing")
    return stage.handle(NodeProgress(0, (refused,)))


def test_all_that_counts_steps_rolls_back() -> None:
    stage = saved(OLD, NEW)
    (plan,) = entries(forget(stage), "plan")
    assert (plan.action, plan.resume_step) == ("RESTORE", 5)
    assert plan.lost_steps == 3
    assert stage.controller._job.step_in_flight() == 5
    stage.phases()
    assert set(stage.controller._job.commits.steps.values()) == {4}
    # Late, of the history that was given up.
    stage.handle(NodeProgress(0, (step_done(1, stage.placed[0], 7, 0.0),)))
    assert set(stage.controller._job.commits.steps.values()) == {4}
    stage.steps(5)
    assert set(stage.controller._job.commits.steps.values()) == {5}


def test_updates_skipped_before_do_not_count_after() -> None:
    stage = saved(NEW)
    for step in range(8, 12):
        done = step_done(1, stage.placed[0], step, 0.0)
        skipped = replace(done, step_metrics=replace(done.step_metrics, grad_norm=float("nan")))
        stage.handle(NodeProgress(0, (skipped,)))
    assert len(stage.controller._job.skipped.in_a_row) == 4
    forget(stage)
    assert stage.controller._job.skipped.in_a_row == ()


@pytest.mark.parametrize("successors", [False, True])
def test_a_refused_checkpoint_is_passed_by_at_once_and_blames_no_device(successors: bool) -> None:
    stage = saved(OLD, NEW)
    forget(stage)
    assert stage.plan.checkpoint == NEW
    stage.phases(RecoveryPhase.REBUILD)
    if successors:
        stage.succeed()
        stage.found(OLD, NEW)
    reader, *others = stage.placed
    effects = refuse(stage, reader, NEW)
    (refused,) = entries(effects, "checkpoint_refused")
    assert (refused.step, refused.reason) == (4, "s0.distcp is missing")
    assert stage.controller.phase is Phase.QUIESCING
    # Another reader of the same plan has nothing to add.
    assert refuse(stage, others[0], NEW) == []
    if successors:
        stage.succeed()
        stage.found(OLD, NEW)
    stage.answers(dict.fromkeys(stage.placed))
    assert stage.plan.checkpoint == OLD and stage.plan.resume_step == 3
    assert not entries(stage.outcomes, "quarantined")
    refuse(stage, reader, OLD)
    (halt,) = entries(stage.answers(dict.fromkeys(stage.placed)), "halt")
    assert "does not return to its initial weights" in halt.reason


def test_only_a_job_that_never_saved_returns_to_its_initial_weights() -> None:
    forget(stage := saved())
    assert (stage.plan.state_source, stage.plan.resume_step) == (StateSource.INITIALIZE, 0)


@pytest.mark.parametrize("successors", [False, True])
def test_an_unreadable_checkpoint_is_tried_again(successors: bool) -> None:
    forget(stage := saved(OLD, NEW))
    first = stage.plan.generation
    report = CheckpointRefused(first, stage.placed[0], NEW, "I/O error", is_damaged=False)
    assert entries(stage.handle(NodeProgress(0, (report,))), "checkpoint_unreadable")
    if successors:
        stage.succeed()
        stage.found(OLD, NEW)
    stage.answers(dict.fromkeys(stage.placed))
    stage.wait(1.0)
    assert (stage.plan.generation, stage.plan.checkpoint) == (first + 1, NEW)


def test_a_new_leader_in_the_middle_counts_as_its_predecessor_did() -> None:
    stage = saved(NEW)
    forget(stage)
    stage.succeed()
    assert stage.controller._job.step_in_flight() == 5
    stage.phases(RecoveryPhase.REBUILD)
    stage.succeed()
    assert stage.controller._job.step_in_flight() == 5
    stage.phases()
    stage.steps(5)
    stage.succeed()
    assert set(stage.controller._job.commits.steps.values()) == {5}
    assert stage.controller._job.step_in_flight() == 6


def test_what_was_saved_of_steps_that_were_discarded_is_of_no_use() -> None:
    stage = saved(OLD)
    forget(stage)
    assert stage.plan.checkpoint == OLD
    stage.phases()
    stage.succeed()
    # It was being sealed when the job went back.
    stage.found(OLD, CheckpointId(6, 1))
    assert stage.controller._job.saves.newest == OLD


def test_generations_grow_over_a_restart_of_everything() -> None:
    stage = Stage(job_shape(steps=20), checkpoints=SAVING)
    stage.journaled = journaled(("plan", 3), ("quiesce", 5))
    stage.succeed()
    stage.found(CheckpointId(4, 2))
    stage.start()
    assert stage.controller.generation == stage.plan.generation == 6
    later = Stage(job_shape(steps=20), checkpoints=SAVING)
    later.found(CheckpointId(4, 8))
    later.start()
    assert later.plan.generation == 9 and later.plan.resume_step == 5


def test_a_job_whose_last_steps_were_discarded_is_not_complete() -> None:
    stage = saved(NEW)
    for step in range(8, 20):
        stage.steps(step)
    assert stage.controller.phase is Phase.RUNNING, "the last step is not saved yet"
    forget(stage)
    stage.phases()
    stage.wait(2 * SAVING.timeout_seconds)
    assert stage.controller.phase is Phase.RUNNING
