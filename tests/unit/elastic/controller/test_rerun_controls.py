"""A rerun begins with a step whose result is known, and the run remembers how that went."""

import pytest
from megatron_stage import MegatronStage

from everstep.elastic.protocol.anomalies import AnomalyKind, Diagnosis, KnownStep, Remedy
from everstep.elastic.protocol.journal.journaled import Journaled
from everstep.elastic.protocol.journal.training import AnomalyEntry
from everstep.elastic.protocol.messages import Anomaly
from everstep.elastic.protocol.recovery_checks import StepResult
from everstep.elastic.protocol.snapshots import SnapshotId

KNOWN = KnownStep(19, 3.0, 1.0)


@pytest.fixture(params=[False, True], ids=["one leader", "new leaders"])
def stage(request):
    return MegatronStage(successors=request.param)


def report(stage, remedy, step=20, **fields):
    first = stage.ranks[0]
    found = AnomalyKind.SPIKE, Diagnosis.UNDECIDED, remedy, (), "it rose", 0.0, 0.0
    stage.report(0, Anomaly(stage.plan.generation, first, step, 2, *found, **fields))


def spike_in_step_20(stage, committed=18):
    stage.commit(committed)
    stage.snapshot(19)
    report(stage, Remedy.REDO, known_steps=(KNOWN,))
    stage.answer()
    stage.run()


def fail_control(stage):
    spike_in_step_20(stage)
    report(stage, Remedy.CONTINUE, passed_control=False)
    stage.commit(20)


def recover_and_verify(stage, step):
    result = StepResult(step, 3.0, 1.0, 64)
    stage.commit(step - 1)
    stage.snapshot(step)
    stage.results[SnapshotId(stage.plan.generation, step)] = (result,)
    stage.replace(stage.kill(stage.ranks[stage.plan.generation].device, starting=True))
    stage.answer()
    stage.run()
    assert not stage.check(result)


def test_a_rerun_goes_back_to_repeat_a_known_step(stage):
    spike_in_step_20(stage)
    assert (stage.plan.resume_step, stage.plan.megatron.known_step) == (19, KNOWN)


def test_a_committed_step_is_never_repeated_as_a_control(stage):
    spike_in_step_20(stage, committed=19)
    assert (stage.plan.resume_step, stage.plan.megatron.known_step) == (20, None)


def test_the_second_rerun_begins_at_the_suspect_step(stage):
    spike_in_step_20(stage)
    stage.snapshot(19)
    report(stage, Remedy.REDO, passed_control=True)
    stage.answer()
    assert (stage.plan.resume_step, stage.plan.megatron.is_repeatable) == (20, True)


def test_a_failed_control_counts_until_a_later_recovery_passes_its_check(stage):
    recover_and_verify(stage, 10)
    fail_control(stage)
    recover_and_verify(stage, 30)
    assert stage.plan.megatron.is_repeatable is False
    stage.commit(40)
    stage.replace(stage.kill(stage.ranks[0].device, starting=True))
    stage.answer()
    assert stage.plan.megatron.is_repeatable is True


def test_a_failed_control_outlasts_a_requeue(stage):
    fail_control(stage)
    journaled = Journaled(it for it in stage.effects if isinstance(it, AnomalyEntry))
    assert MegatronStage(journaled=journaled).plan.megatron.is_repeatable is False


@pytest.mark.parametrize(("third", "is_repeatable"), [(60, False), (61, True)])
def test_a_spike_that_follows_each_start_alike_counts_as_a_failed_control(third, is_repeatable):
    stage = MegatronStage()
    for step in 20, 40, third:
        stage.commit(step - 1)
        report(stage, Remedy.REDO, step)
        stage.answer()
        stage.run()
        report(stage, Remedy.CONTINUE, step, passed_control=True)
    assert stage.plan.megatron.is_repeatable is is_repeatable
