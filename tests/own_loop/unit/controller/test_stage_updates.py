"""The controller's part of `everstep update` on everstep's own loop."""

import json

import pytest
from builders import job_shape
from journals import OUTCOMES, fields_of
from msgspec.structs import replace
from stage import Stage

from everstep.elastic.checkpoint.manifest import CheckpointId
from everstep.elastic.config.checkpoint import CheckpointConfig
from everstep.elastic.controller.events import Send
from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.messages import NodeProgress, Quiesce
from everstep.elastic.protocol.updates import CheckUpdate, Update, UpdateChecked, UpdateRequested
from everstep.trainer.own_loop.controller.stage_updates import Staging
from everstep.trainer.own_loop.planning.session import Session, StepPoint


def restaged(order, checked):
    if order.step == 13:
        return UpdateChecked(checked.id, problem="a stage begins in the past")
    earlier = json.loads(order.current.settings)["steps"] if order.current else []
    settings = json.dumps({"steps": [*earlier, order.step]})
    return UpdateChecked(checked.id, Update(checked.id, settings), ("lr",))


class Updated(Stage):
    staging = Staging(restaged)

    def __init__(self, **kwargs):
        super().__init__(job_shape(tensor=2, replicas=2, steps=20), **kwargs)
        if kwargs:
            self.found()
        self.start()

    def sent(self, kind):
        sent = (each.message for each in self.outcomes if isinstance(each, Send))
        return [each for each in sent if isinstance(each, kind)]

    def told(self):
        entries = (each for each in self.outcomes if isinstance(each, JournalEntry))
        return [(e.id, e.event, fields_of(e).get("step")) for e in entries if e.event in OUTCOMES]

    def ask(self, id="a", problem=""):
        self.handle(UpdateRequested(id))
        self.check(id, problem)

    def check(self, id="a", problem=""):
        self.wait(0.1)
        assert self.sent(CheckUpdate)[-1].request.id == id
        checked = UpdateChecked(id, None if problem else Update(id, "{}"), ("lr",), "", problem)
        self.effects = self.controller.handle(NodeProgress(0, (checked,)), self.now)
        self.outcomes += self.effects
        self.wait(0.1)

    def pause_after(self, step):
        self.steps(step)
        self.answers(dict.fromkeys(self.placed, Session(step)))
        self.phases()

    def lose(self, session):
        *others, lost = self.placed
        self.failed(lost)
        self.answers(dict.fromkeys(others, session))


def steps_of(update):
    return update and json.loads(update.settings)["steps"]


@pytest.mark.parametrize("successors", [False, True], ids=["one leader", "new leaders"])
def test_two_updates_begin_where_the_workers_paused_and_outlast_a_failure(successors):
    stage = Updated()
    for id, step in (("a", 4), ("b", 7)):
        stage.ask(id)
        assert not stage.sent(Quiesce)[-1].urgent
        stage.pause_after(step)
        assert len(stage.plan.kept_replicas) == 2 and not stage.plan.newcomers
        if successors:
            stage.outcomes += stage.succeed()
        stage.steps(step + 1)
    stage.successors = successors
    stage.lose(Session(8))
    assert (steps_of(stage.plan.update), stage.plan.trial) == ([5, 8], None)
    assert stage.told() == [("a", "update_applied", 5), ("b", "update_applied", 8)]


def test_a_failure_during_the_pause_postpones_the_update():
    stage = Updated()
    stage.ask()
    stage.lose(Session(4, StepPoint.COMPUTING, kept=1))
    assert stage.plan.trial is None and stage.plan.kept_gradients.kept
    stage.phases()
    stage.wait(0.1)
    stage.pause_after(5)
    assert steps_of(stage.plan.trial) == [6]


@pytest.mark.parametrize("successors", [False, True], ids=["one leader", "new leaders"])
def test_a_failure_in_the_first_step_drops_the_update_and_its_gradients(successors):
    stage = Updated()
    stage.ask()
    stage.pause_after(4)
    stage.successors = successors
    stage.lose(Session(4, StepPoint.COMPUTING, kept=stage.plan.generation))
    plan = stage.plan
    assert (plan.update, plan.trial, plan.kept_gradients, plan.resume_step) == (None, None, None, 5)
    assert stage.told() == [("a", "update_reverted", 5)]


def test_a_first_step_that_was_voted_on_applies_the_update():
    stage = Updated()
    stage.ask()
    stage.pause_after(4)
    stage.lose(Session(4, StepPoint.VOTED, voted=5, vote=(1.0,)))
    assert (steps_of(stage.plan.update), stage.plan.resume_step) == ([5], 6)
    assert stage.told() == [("a", "update_applied", 5)]


def test_a_rollback_keeps_the_step_of_the_update():
    stage = Updated(checkpoints=CheckpointConfig(every_steps=3))
    stage.steps(2)
    stage.written(saved := CheckpointId(2, 1), stage.placed)
    stage.finalized(saved)
    stage.ask()
    stage.pause_after(3)
    stage.steps(4)
    lost = stage.placed[::2]
    for member in lost:
        stage.failed(member)
    stage.answers({member: Session(4) for member in stage.placed if member not in lost})
    stage.wait(stage.limits.corroboration_seconds + 1)
    assert (stage.plan.rolls_back, stage.plan.resume_step) == (True, 3)
    assert steps_of(stage.plan.update) == [4]


def test_an_update_that_fails_its_check_pauses_nothing():
    stage = Updated()
    stage.ask(problem="web.bin is missing")
    assert stage.told() == [("a", "update_refused", None)] and not stage.sent(Quiesce)


@pytest.mark.parametrize("step", [12, 19], ids=["overtaken", "after the last step"])
def test_an_update_that_no_longer_fits_at_the_pause_is_refused(step):
    stage = Updated()
    stage.ask()
    stage.answers(dict.fromkeys(stage.placed, Session(step)))
    assert (stage.plan.resume_step, stage.plan.trial) == (step + 1, None)
    assert stage.told() == [("a", "update_refused", None)]


def test_a_new_leader_has_an_update_checked_again():
    stage = Updated()
    stage.ask()
    stage.succeed()
    stage.pause_after(4)
    assert stage.plan.trial is None
    stage.check()
    stage.pause_after(5)
    assert steps_of(stage.plan.trial) == [6]


def test_a_resumed_job_begins_with_the_update_of_its_earlier_start(monkeypatch):
    monkeypatch.setattr(Updated, "staging", Staging(restaged, Update("old", '{"steps": [2]}')))
    stage = Updated()
    assert steps_of(stage.plan.update) == [2]
    stage.ask()
    stage.pause_after(4)
    assert steps_of(stage.plan.trial) == [2, 5]


@pytest.mark.parametrize("first_sample", [None, 0])
def test_the_check_is_told_whether_the_run_has_deferred_samples(first_sample):
    stage = Updated()
    plans = stage.controller._job.plans
    plans[stage.plan.generation] = replace(stage.plan, first_sample=first_sample)
    stage.ask()
    assert stage.sent(CheckUpdate)[-1].has_deferred == (first_sample is not None)
