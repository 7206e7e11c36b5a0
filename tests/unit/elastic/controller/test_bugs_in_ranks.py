"""A bug of everstep's costs a feature, a level or the hooks, and only at last the job."""

from dataclasses import replace

import pytest
from megatron_stage import MegatronStage, shape_of

from everstep.elastic.checkpoint.ids import CheckpointId
from everstep.elastic.planning.protection import Obstacles
from everstep.elastic.planning.shape.job_shape import GuestRules, ReplicaRange
from everstep.elastic.protocol.attempts import FailureRecord
from everstep.elastic.protocol.messages import Origin, ScaleRequested, ScriptRaised, StopRequested
from everstep.health.error_causes import ErrorCause
from everstep.health.events import DeviceId
from everstep.ntp.layout.ranges import Range

BUG = "everstep's own code raised KeyError: 'loss'"


@pytest.fixture(params=[False, True], ids=["one leader", "changing leaders"])
def training(request):
    def start(shape=None):
        stage = MegatronStage(shape, successors=request.param)
        stage.commit(4)
        return stage

    return start


def bug(stage, feature="", step=5, times=1, **kwargs):
    for _ in range(times):
        member = stage.ranks[0]
        fields = stage.plan.generation, member, step, BUG, "Traceback", ErrorCause.SCRIPT
        stage.report(member.device.node, ScriptRaised(*fields, bug_in=feature, **kwargs))
        stage.answer()


def save(stage, step=4):
    assert stage.plan.megatron.saves_first
    stage.run()
    stage.finalize(step)
    stage.script_ends(step, is_early=True)


def record(stage):
    return stage.sent(FailureRecord)[-1]


def level(stage):
    return Obstacles().after(record(stage).bans).protection.level


def check_halt(stage, why):
    finish = stage.finish
    assert finish.outcome == "halted" and finish.relaunch is None
    assert BUG in finish.reason and why in finish.reason and "protection=restarts" in finish.reason


def test_dropped_features_cost_no_gpu_and_no_restart(training):
    stage = training()
    features = [f"feature {number}" for number in range(12)]
    for feature in features[0], *features:
        bug(stage, feature)
    assert list(stage.plan.megatron.banned_features) == features and level(stage) == "reduced_tp"
    assert record(stage).recoveries == 0 and not record(stage).attempts
    stage.raises(5, 0)
    assert len(stage.ranks) == 6 and not stage.plan.megatron.saves_first


def test_a_rare_bug_costs_no_level(training):
    stage = training()
    for step in 200, 400, 600:
        bug(stage)
        stage.run()
        stage.commit(step)
    assert not (stage.finish or record(stage).bans or stage.plan.megatron.saves_first)


def test_a_bug_in_taking_snapshots_keeps_the_last_one_until_loading_fails_too(training):
    stage = training()
    stage.finalize(2)
    bug(stage, "snapshots", times=2)
    assert stage.plan.megatron.restore.step == 4 and level(stage) == "restarts"
    assert BUG in stage.plan.megatron.banned_features["snapshots"]
    bug(stage, "snapshots", times=2)
    stage.write_snapshot()
    assert stage.plan.megatron.restore is None and stage.plan.checkpoint.step == 2


@pytest.mark.parametrize("feature", ["", "snapshots"])
def test_a_bug_on_smaller_layouts_makes_the_job_wait_for_its_gpu(training, feature):
    stage = training(shape_of(guests=GuestRules((1, 2), always=True)))
    lost = stage.kill(DeviceId(2, 0))
    stage.answer()
    assert stage.plan.guests
    bug(stage, feature, times=2)
    assert len(stage.ranks) == 4 and level(stage) == "fewer_replicas"
    bug(stage, feature)
    assert stage.entries("waiting_for_devices") and level(stage) == "snapshots"
    stage.write_snapshot()
    stage.replace(lost)
    assert len(stage.ranks) == 6 and stage.plan.resume_step == 5


def test_a_bug_in_a_recovery_in_place_costs_only_the_processes():
    stage = MegatronStage(shape_of(why_new_processes=""))
    stage.commit(4)
    stage.kill(DeviceId(2, 0))
    stage.processes = dict.fromkeys(stage.ranks, (Origin.KEPT,))
    stage.answer()
    assert stage.plan.is_in_place
    bug(stage)
    assert BUG in stage.entries("in_place_failed")[0]["reason"] and record(stage).bug_after is None


def test_a_new_run_drops_its_hooks_at_once_whatever_it_loads():
    stage = MegatronStage(shape_of(is_new_run=True, why_no_plain_resume="it has --finetune"))
    bug(stage, step=0)
    assert BUG in stage.finish.relaunch.reason and not stage.entries("halt")


def test_a_trained_run_saves_a_checkpoint_and_drops_its_hooks(training):
    stage = training(replace(shape_of(), left_out=(Range(1, 3),)))
    bug(stage, times=2)
    save(stage)
    assert BUG in stage.finish.relaunch.reason and not stage.finish.relaunch.derived


def test_a_run_that_cannot_save_writes_its_snapshot_and_halts(training):
    stage = training()
    stage.finalize(2)
    bug(stage, times=3)
    stage.write_snapshot()
    check_halt(stage, "iteration 5 has no checkpoint")
    assert stage.entries("snapshot_written")[-1]["step"] == 4


@pytest.mark.parametrize(
    ("shape", "why"),
    [
        (shape_of(why_no_plain_resume="it has --finetune"), "--finetune"),
        (replace(shape_of(), left_out=(Range(5, 6),)), "left to skip"),
    ],
)
def test_a_run_that_the_plain_command_would_not_continue_saves_and_halts(training, shape, why):
    stage = training(shape)
    bug(stage, times=2)
    save(stage)
    check_halt(stage, why)


@pytest.mark.parametrize(
    ("rules", "why"),
    [({"why_no_plain_resume": "it has --finetune"}, "--finetune"), ({"abandoned": 9}, "abandoned")],
)
def test_a_requeued_run_counts_as_trained_before_its_first_step(rules, why):
    stage = MegatronStage(shape_of(first_step=5, saved=CheckpointId(4, 0), **rules), runs=False)
    bug(stage, times=2)
    check_halt(stage, why)


def test_a_resized_run_keeps_its_hooks_and_halts(training):
    stage = training(replace(shape_of(), scaling=ReplicaRange(3, 1, 3)))
    stage.handle(ScaleRequested("request", 2, "a user asked"))
    stage.wait()
    stage.answer()
    stage.run()
    stage.commit(9)
    stage.wait()
    bug(stage, step=10, times=2)
    save(stage, 9)
    check_halt(stage, "4 GPUs instead of the command's 6")


def test_a_job_that_is_stopped_meanwhile_is_not_launched_again():
    stage = MegatronStage()
    stage.commit(4)
    bug(stage, times=2)
    stage.handle(StopRequested("a user asked", save=True, by_user=True))
    save(stage)
    assert stage.finish.relaunch is None


def test_a_script_whose_flags_the_hooks_have_corrected_keeps_them_and_halts(training):
    stage = training()
    bug(stage, times=2, why_hooks="its --save changes")
    save(stage)
    check_halt(stage, "its --save changes")


def test_a_snapshot_that_cannot_be_loaded_is_kept_if_the_run_has_no_checkpoint(training):
    stage = training()
    bug(stage, "snapshots", times=5)
    stage.write_snapshot()
    assert BUG in stage.finish.reason and "no checkpoint to go back to" in stage.finish.reason
    assert stage.entries("snapshot_written")[-1]["step"] == 4
