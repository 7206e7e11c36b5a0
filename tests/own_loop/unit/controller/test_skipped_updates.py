"""A job whose updates are all skipped halts with the reason. A job that recovers continues."""

from __future__ import annotations

import msgspec
import pytest
from builders import STEP_METRICS, step_done
from journals import journaled
from stage import Stage, running

from everstep.elastic.controller.events import Finish
from everstep.elastic.controller.phases import Phase
from everstep.elastic.protocol.journal.training import NonFiniteEntry
from everstep.elastic.protocol.messages import NodeProgress
from everstep.trainer.own_loop.controller.skipped_updates import SkippedUpdates

NOT_FINITE = msgspec.structs.replace(STEP_METRICS, grad_norm=float("nan"))


def commit(stage: Stage, step: int, *, skipped: bool) -> None:
    step_metrics = NOT_FINITE if skipped else STEP_METRICS
    generation = stage.controller.generation
    notes = tuple(
        step_done(generation, member, step, stage.now, step_metrics=step_metrics)
        for member in stage.placed
    )
    if skipped:
        stage.journaled.add(NonFiniteEntry(step=step))
    stage.handle(NodeProgress(0, notes))


@pytest.mark.parametrize("successors", [False, True])
def test_too_many_skipped_updates_in_a_row_halt_the_job(
    successors: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Stage, "successors", successors)
    stage = running(steps=100, max_skipped_updates=3)
    for step, skipped in enumerate([True, True, False, True, True]):
        commit(stage, step, skipped=skipped)
        assert stage.controller.phase is Phase.RUNNING
    commit(stage, 5, skipped=True)
    assert stage.controller.phase is Phase.HALTED
    (finish,) = (effect for effect in stage.effects if isinstance(effect, Finish))
    assert "3 updates in a row (steps 3 to 5) were skipped" in finish.reason
    assert "train.max_skipped_updates" in finish.reason


def test_a_job_that_is_over_with_its_last_step_is_complete() -> None:
    stage = running(steps=3, max_skipped_updates=3)
    for step in range(3):
        commit(stage, step, skipped=True)
    assert stage.controller.phase is Phase.COMPLETED


def test_ranks_report_in_any_order() -> None:
    skipped = SkippedUpdates()
    member = running().placed[0]
    for step, step_metrics in (
        (5, NOT_FINITE),
        (4, STEP_METRICS),
        (6, NOT_FINITE),
        (3, NOT_FINITE),
    ):
        skipped.record(step_done(1, member, step, 1.0, step_metrics=step_metrics))
    assert skipped.in_a_row == (5, 6)


def test_a_journal_that_ends_before_the_last_step_says_nothing_of_it() -> None:
    skipped = SkippedUpdates()
    skipped.take_over(journaled(("non_finite", 3), ("non_finite", 4), ("plan", 1)), newest=5)
    assert skipped.in_a_row == ()
    skipped.take_over(journaled(("non_finite", 3), ("non_finite", 4), ("non_finite", 1)), newest=4)
    assert skipped.in_a_row == (3, 4)
