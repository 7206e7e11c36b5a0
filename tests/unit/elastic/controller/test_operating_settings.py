"""The controller's part of an update without a pause. Each test also runs with a new leader before
every event."""

import json
from functools import partial

import pytest
from megatron_stage import MegatronStage, shape_of

from everstep.elastic.controller.base.phases import Phase
from everstep.elastic.protocol.messages import OwnFilesObserved, Quiesce
from everstep.elastic.protocol.own_files import OwnFiles
from everstep.elastic.protocol.recovery_checks import StepResult
from everstep.elastic.protocol.snapshots import SnapshotId
from everstep.elastic.protocol.updates import SettingsChanged, SettingsRequested
from everstep.health.events import DeviceId

GPU = DeviceId(1, 0)
TRUSTED = SettingsRequested("t", {"megatron.protection": "trusted"})


@pytest.fixture(params=[False, True], ids=["one leader", "new leaders"])
def start(request):
    return partial(MegatronStage, successors=request.param)


def test_changes_add_up_without_a_pause_and_the_next_plan_has_them(start):
    stage = start()
    stage.handle(SettingsRequested("a", {"spike.threshold": 9, "notify.command": "true"}))
    stage.handle(SettingsRequested("b", {"spike.threshold": "12"}))
    stage.commit(1)
    stage.wait()

    both = {"spike.threshold": 12.0, "notify.command": "true"}
    assert stage.sent(SettingsChanged)[-1].values == both
    assert [it["id"] for it in stage.entries("settings_changed")] == ["a", "b"]
    assert not stage.sent(Quiesce) and stage.controller.phase is Phase.RUNNING
    stage.kill(GPU)
    stage.answer()
    assert stage.plan.generation == 2 and stage.plan.megatron.operating.values == both


def test_a_new_timeout_applies_to_the_next_recovery_and_only_to_this_job(start):
    stage = start()
    before = stage.limits.model_dump()
    seconds = 10 * stage.limits.quiesce_timeout_seconds
    stage.handle(SettingsRequested("a", {"health.quiesce_timeout_seconds": seconds}))
    stage.kill(GPU)
    assert not stage.wait(seconds / 2)
    assert stage.wait(seconds)
    assert stage.limits.model_dump() == before


@pytest.mark.parametrize(
    ("request_", "reason"),
    [
        (SettingsRequested("a", {"health.lease_seconds": 5}), "health.lease_seconds cannot"),
        (SettingsRequested("a", {"megatron.protection": "restarts"}), "megatron.protection"),
        (SettingsRequested("a", {"spike.window": 9, "health.progress_factor": []}), "progress_f"),
        (SettingsRequested("a", {"health.progress_floor_seconds": 1e6}), "must be at least"),
        (SettingsRequested("a", {}, "an outsider has sent it"), "an outsider"),
    ],
)
def test_a_request_that_does_not_fit_is_refused_once_and_as_a_whole(start, request_, reason):
    stage = start()
    stage.handle(request_)
    stage.commit(1)
    (refused,) = stage.entries("update_refused")
    assert reason in refused["reason"] and not stage.sent(SettingsChanged)


def test_a_launch_publishes_the_settings_that_it_has_kept(start):
    kept = {"health.max_recoveries": 0}
    stage = start(shape_of(operating=json.dumps(kept)))
    assert [it.values for it in stage.sent(SettingsChanged)] == [kept]
    assert stage.plan.megatron.operating.values == kept
    stage.kill(GPU)
    stage.answer()
    assert "raise health.max_recoveries" in stage.finish.reason


def test_a_job_that_waits_after_a_failed_check_trains_on_once_it_is_trusted(start):
    stage = start()
    stage.commit(4)
    for step in 5, 6:
        stage.snapshot(step)
        stage.results[SnapshotId(1, step)] = (StepResult(step, 5.0, 2.0, 24),)
    stage.kill(GPU)
    stage.answer()
    for _ in range(2):
        stage.run()
        assert stage.check(StepResult(stage.plan.megatron.check.known.step, 5.0, 9.0, 24))
        stage.answer()
    if stage.controller.phase is Phase.QUIESCING and stage.entries("waiting_for_devices"):
        stage.write_snapshot()
    waiting = stage.plan.generation
    stage.wait()
    assert stage.plan.generation == waiting
    assert "megatron.protection=trusted" in stage.entries("bans")[-1]["bans"][0]["remedy"]

    stage.handle(TRUSTED)
    stage.wait()
    stage.wait()
    assert stage.plan.generation > waiting and stage.plan.megatron.operating.is_trusted
    assert not stage.entries("bans")[-1]["bans"]


@pytest.mark.parametrize(
    "overrule", [TRUSTED, SettingsRequested("s", {"megatron.stateless_saves": True})]
)
def test_ranks_that_have_given_up_snapshots_restart_once_when_that_is_overruled(start, overrule):
    stage = start()
    stage.commit(1)
    files = OwnFiles(files=("notes.txt",), why_no_snapshots="the script saves notes.txt")
    stage.report(0, OwnFilesObserved(1, stage.ranks[0], 1, files))
    stage.wait()
    assert not stage.sent(Quiesce)

    stage.handle(overrule)
    stage.wait()
    (pause,) = stage.sent(Quiesce)
    assert not pause.urgent
    stage.commit(2)
    stage.finalize(2)
    stage.answer()
    stage.run()
    stage.commit(3)
    stage.wait()
    assert len(stage.sent(Quiesce)) == 1 and not stage.entries("bans")[-1]["bans"]
