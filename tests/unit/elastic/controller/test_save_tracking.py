"""Save tracking that the transcripts do not cover: a new leader's state, and bookkeeping."""

from __future__ import annotations

from builders import committed, job_shape, limits
from journals import fields_of
from stage import Stage

from everstep.elastic.checkpoint.manifest import CheckpointId
from everstep.elastic.config.checkpoint import CheckpointConfig
from everstep.elastic.controller.events import (
    CheckpointsFound,
    CleanCheckpoints,
    Finish,
    Send,
)
from everstep.elastic.controller.phases import Phase
from everstep.elastic.protocol.journal.checkpoints import CheckpointEntry
from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.messages import Finalize, SaveRequested


def saving(steps: int = 20, **settings: object) -> Stage:
    """A job of four workers that saves, with an empty location, runs."""
    stage = Stage(job_shape(steps=steps), limits(), checkpoints=CheckpointConfig(**settings))
    stage.found()
    stage.start()
    return stage


def notes(stage: Stage, event: str) -> list[JournalEntry]:
    """The entries of that name that the last event led to."""
    return [e for e in stage.effects if isinstance(e, JournalEntry) and e.event == event]


def requests(stage: Stage) -> list[SaveRequested]:
    """The saves that were asked for since the last event."""
    return [
        effect.message
        for effect in stage.effects
        if isinstance(effect, Send) and isinstance(effect.message, SaveRequested)
    ]


def test_the_finalize_has_the_sum_of_the_digests_and_comes_once() -> None:
    stage = saving(every_steps=2)
    saved = CheckpointId(1, 1)
    assert not stage.written(saved, stage.placed[:3])
    assert not stage.written(saved, stage.placed[:3])
    assert stage.written(saved, stage.placed[3:]) == [Send(Finalize(saved, 12))]
    assert not stage.written(saved, stage.placed)


def test_a_successor_goes_on_with_the_shares_that_it_finds() -> None:
    stage = saving(every_steps=2)
    saved = CheckpointId(1, 1)
    stage.written(saved, stage.placed[:3])
    stage.succeed()
    assert stage.written(saved, stage.placed[3:]) == [Send(Finalize(saved, 12))]
    # It is told once, and who succeeds now waits for the answer.
    assert not any(isinstance(effect, Send) for effect in stage.succeed())
    stage.finalized(saved)
    assert [note.bytes for note in notes(stage, "checkpoint")] == [100]
    assert not any(isinstance(effect, Send) for effect in stage.succeed())


def test_a_successor_finalizes_what_its_predecessor_could_not() -> None:
    stage = saving(every_steps=2)
    saved = CheckpointId(1, 1)
    stage.written(saved, stage.placed)
    del stage.stored["/everstep/job/commands/seal/shared"]
    assert Send(Finalize(saved, 12)) in stage.succeed()


def test_a_checkpoint_that_nobody_reported_is_found_at_the_location() -> None:
    stage = saving(every_steps=2)
    saved = CheckpointId(1, 1)
    stage.written(saved, stage.placed)
    assert stage.location is not None
    stage.location[saved] = 100
    (entry,) = (e for e in stage.succeed() if isinstance(e, CheckpointEntry))
    assert entry.step == 1 and entry.bytes == 100


def test_a_successor_asks_for_the_next_save_in_time() -> None:
    stage = saving(every_seconds=100)
    stage.wait(0)
    stage.wait(100)
    assert [request.after for request in requests(stage)] == [-1]
    stage.steps(0)
    stage.written(CheckpointId(0, 1), stage.placed)
    stage.finalized(CheckpointId(0, 1))
    stage.now += 60
    stage.succeed()
    stage.wait(39)
    assert not requests(stage)
    stage.wait(1)
    assert [request.after for request in requests(stage)] == [0]


def test_a_save_that_is_still_under_way_at_the_next_interval_is_not_queued() -> None:
    stage = saving(every_seconds=10)
    stage.wait(0)
    stage.wait(10)
    stage.steps(0)
    stage.written(CheckpointId(0, 1), stage.placed[:1])
    stage.wait(10)
    assert notes(stage, "checkpoint_skipped") and not requests(stage)


def test_nothing_is_removed_as_long_as_it_is_not_known_what_is_there() -> None:
    stage = saving(every_steps=1, keep=1)
    stage.location = None
    stage.succeed()
    saved = CheckpointId(1, 1)
    stage.written(saved, stage.placed)
    stage.finalized(saved)
    assert not any(isinstance(effect, CleanCheckpoints) for effect in stage.effects)
    stage.found(CheckpointId(0, 1), saved)
    older = frozenset({CheckpointId(0, 1)})
    assert stage.effects == [CleanCheckpoints(frozenset({saved}), older, saved)]


def test_a_damaged_manifest_is_noted_once_and_its_folder_goes() -> None:
    stage = Stage(job_shape(), limits(), checkpoints=CheckpointConfig(every_steps=1))
    older, damaged = CheckpointId(0, 1), CheckpointId(1, 1)
    found = CheckpointsFound({older: 100}, frozenset({damaged}), {damaged: "it is cut"})
    stage.handle(found)
    (refused,) = notes(stage, "checkpoint_refused")
    named = {"step": 1, "generation": 1, "tier": "shared"}
    assert fields_of(refused) == {**named, "reason": "it is cut"}
    assert CleanCheckpoints(frozenset({older}), frozenset(), CheckpointId(-1, 2)) in stage.effects
    stage.handle(found)
    assert not notes(stage, "checkpoint_refused")


def test_a_checkpoint_to_be_ignored_is_not_gone_back_to_and_stays() -> None:
    older, ignored = CheckpointId(3, 1), CheckpointId(7, 1)
    checkpoints = CheckpointConfig(every_steps=2, keep=1, ignore=(ignored.folder,))
    stage = Stage(job_shape(), checkpoints=checkpoints)
    stage.found(older, ignored)
    assert stage.controller._job.saves.newest == older
    (order,) = (effect for effect in stage.effects if isinstance(effect, CleanCheckpoints))
    assert order.kept == {older, ignored} and not order.surplus


def test_a_checkpoint_that_was_refused_is_never_deleted() -> None:
    stage = saving(every_steps=1, keep=2)
    saves = stage.controller._job.saves

    def finalized(step: int) -> CleanCheckpoints:
        checkpoint = CheckpointId(step, 1)
        stage.written(checkpoint, stage.placed)
        stage.finalized(checkpoint)
        (order,) = (effect for effect in stage.effects if isinstance(effect, CleanCheckpoints))
        return order

    finalized(0)
    saves.exclude(CheckpointId(0, 1))
    assert saves.newest is None
    assert CheckpointId(0, 1) in finalized(1).kept
    assert CheckpointId(0, 1) in finalized(2).kept


def test_a_worker_lost_while_the_last_step_is_saved_costs_a_recovery_and_no_state() -> None:
    stage = saving(steps=2, every_seconds=100)
    stage.steps(0)
    stage.steps(1)
    assert [(r.generation, r.after, r.last) for r in requests(stage)] == [(1, 0, True)]
    lost = stage.placed[3]
    stage.failed(lost)
    stage.answers(dict.fromkeys(stage.placed[:3], committed(1)))
    stage.phases()
    assert [(r.generation, r.after, r.last) for r in requests(stage)] == [(2, 0, True)]
    stage.written(CheckpointId(1, 2), stage.placed)
    stage.finalized(CheckpointId(1, 2))
    assert stage.controller.phase is Phase.COMPLETED


def test_a_job_whose_last_step_is_lost_before_it_is_saved_takes_its_steps_again() -> None:
    stage = saving(steps=3, every_seconds=100)
    stage.steps(0)
    stage.written(CheckpointId(0, 1), stage.placed)
    stage.finalized(CheckpointId(0, 1))
    stage.steps(1)
    stage.steps(2)
    assert [request.last for request in requests(stage)] == [True]
    # Nobody is left who has the second slot.
    survivors = [stage.placed[0], stage.placed[2]]
    for lost in (stage.placed[1], stage.placed[3]):
        stage.failed(lost)
    stage.answers(dict.fromkeys(survivors, committed(2)))
    assert stage.plan.rolls_back and stage.plan.resume_step == 1
    stage.phases()
    assert stage.controller.phase is Phase.RUNNING and not requests(stage)
    stage.steps(1)
    stage.steps(2)
    assert [request.last for request in requests(stage)] == [True]


def test_a_job_that_is_stopped_in_its_last_step_is_completed() -> None:
    stage = saving(steps=2, every_seconds=100)
    stage.steps(0)
    first, *others = stage.placed
    stage.steps(1, [first])
    stage.stop("SIGTERM", save=True)
    assert [(r.after, r.last) for r in requests(stage)] == [(0, True)]
    stage.steps(1, others)
    stage.written(CheckpointId(1, 1), stage.placed)
    stage.finalized(CheckpointId(1, 1))
    assert stage.controller.phase is Phase.COMPLETED


def test_steps_behind_a_save_that_had_begun_before_the_stop_are_saved_too() -> None:
    stage = saving(steps=9, every_steps=1)
    stage.steps(0)
    stage.stop("SIGTERM", save=True)
    # Workers had begun to save step 1 when they were asked for a step behind 0, and went on.
    stage.steps(1)
    stage.steps(2)
    stage.written(CheckpointId(1, 1), stage.placed)
    stage.finalized(CheckpointId(1, 1))
    assert [(request.after, request.last) for request in requests(stage)] == [(1, True)]
    stage.steps(3)
    stage.written(CheckpointId(3, 1), stage.placed)
    assert not any(isinstance(effect, Finish) for effect in stage.effects)
    stage.finalized(CheckpointId(3, 1))
    (finish,) = (effect for effect in stage.effects if isinstance(effect, Finish))
    assert finish.outcome == "saved"


def test_a_job_whose_last_step_cannot_be_saved_is_not_completed() -> None:
    stage = saving(steps=1, every_steps=5, alarm_after=2)
    stage.steps(0)
    stage.save_fails(CheckpointId(0, 1), stage.placed[0], "disk full")
    # No other step follows, so this one is tried again.
    assert [(request.after, request.last) for request in requests(stage)] == [(0, True)]
    stage.save_fails(CheckpointId(0, 1), stage.placed[0], "disk full")
    (finish,) = (effect for effect in stage.effects if isinstance(effect, Finish))
    assert finish.outcome == "halted"
    assert "its last checkpoint could not be saved: node0/0#1: disk full" in finish.reason


def test_a_last_step_that_is_saved_at_the_second_attempt_completes_the_job() -> None:
    stage = saving(steps=1, every_steps=5)
    stage.steps(0)
    stage.written(CheckpointId(0, 1), stage.placed[1:])
    stage.save_fails(CheckpointId(0, 1), stage.placed[0], "its writer was killed")
    assert not stage.written(CheckpointId(0, 1), stage.placed[1:])
    stage.wait(6)
    assert notes(stage, "last_checkpoint_awaited")
    stage.written(CheckpointId(0, 1), stage.placed[:1])
    stage.finalized(CheckpointId(0, 1))
    assert stage.controller.phase is Phase.COMPLETED


def test_a_save_that_no_worker_reports_of_is_given_up_in_time() -> None:
    stage = saving(every_seconds=10, timeout_seconds=30, alarm_after=1)
    stage.wait(0)
    stage.wait(10)
    for step in range(3):
        stage.steps(step)
    stage.wait(30)
    assert notes(stage, "checkpoint_given_up") and notes(stage, "checkpoint_alarm")


def test_a_save_that_was_asked_for_does_not_make_the_next_one_a_failure() -> None:
    stage = saving(every_steps=4, alarm_after=2)
    for step in range(4):
        stage.steps(step)
    stage.failed(stage.placed[3])
    stage.answers(dict.fromkeys(stage.placed[:3], committed(3)))
    stage.phases()
    assert notes(stage, "checkpoint_given_up")
    stage.wait(1)
    assert [(request.after, request.last) for request in requests(stage)] == [(3, False)]
    for step in range(4, 8):
        stage.steps(step)
    # They still write step 4, of which nobody has reported.
    stage.save_skipped(CheckpointId(7, 2), 3)
    assert notes(stage, "checkpoint_skipped") and not notes(stage, "checkpoint_alarm")
    stage.written(CheckpointId(4, 2), stage.placed)
    stage.finalized(CheckpointId(4, 2))
    assert notes(stage, "checkpoint")
