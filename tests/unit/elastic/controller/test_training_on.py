"""A job trains without a cold process's replica, and takes it back when the process is warm."""

from dataclasses import replace

import pytest
from builders import step_done
from megatron_stage import LIMITS, MegatronStage, shape_of
from small_model import small_model

from everstep.elastic.controller.base.phases import Phase
from everstep.elastic.planning.costs.memory import whole_bytes
from everstep.elastic.planning.shape.job_shape import GuestRules
from everstep.elastic.protocol.anomalies import AnomalyKind, Diagnosis, Remedy
from everstep.elastic.protocol.gpu_memory import MemoryReading
from everstep.elastic.protocol.messages import Anomaly, Origin, WarmedUp, WarmSpares
from everstep.elastic.protocol.recovery_checks import StepResult
from everstep.elastic.protocol.snapshots import SnapshotId
from everstep.elastic.protocol.topology import Member
from everstep.health.events import DeviceId

GPU, PARTNER, OTHER = DeviceId(3, 0), DeviceId(3, 1), DeviceId(1, 0)
WITH_GUESTS = {"guests": GuestRules((1, 2), always=True)}
pytestmark = pytest.mark.parametrize("successors", [False, True], ids=["one leader", "new leaders"])


def training(successors, start=180, steps=100_000, spares=0, **rules):
    """Return a job of four TP2 replicas, whose first start took `start` seconds."""
    rules = {"why_new_processes": "", "may_train_on": True} | rules
    shape = replace(shape_of(replicas=4, batch=24, **rules), steps=steps)
    stage = MegatronStage(shape, spares=spares, successors=successors)
    stage.now += start
    stage.commit(4)
    return stage


def answer(stage):
    """All ranks keep their processes."""
    stage.processes |= dict.fromkeys(stage.ranks, (Origin.KEPT,))
    stage.answer()


def kill(stage, device=GPU):
    lost = stage.kill(device, starting=True)
    answer(stage)
    return lost


def train(stage, pause=20):
    stage.run()
    stage.now += pause
    stage.commit(stage.plan.resume_step + 3)
    stage.wait()


def warm_up(stage, device=GPU, why_not=""):
    """The worker on `device` ends its warm-up, and the idle ones that were ranks answer too."""
    member = stage.ready[device]
    stage.now += 100
    if not why_not:
        stage.processes[member] = (Origin.WARM_SPARE,)
    generation = stage.plan.generation
    idle = (it for it in stage.sent(WarmSpares)[-1].members if it in stage.processes)
    kept = (WarmedUp(generation, it) for it in idle if it != member)
    stage.report(device.node, WarmedUp(generation, member, why_not, 100), *kept)


def is_pausing(stage):
    return stage.controller.phase is Phase.QUIESCING


@pytest.mark.parametrize("rules", [{}, WITH_GUESTS], ids=["no guests", "guests"])
def test_the_replica_is_dropped_and_returns_warm_without_repeating_a_step(successors, rules):
    stage = training(successors, **rules)
    lost = kill(stage)
    assert (len(stage.ranks), stage.plan.is_in_place) == (6, True)
    assert "so the job trains on" in stage.plan.reason
    train(stage)
    assert not is_pausing(stage)
    stage.replace(lost)
    stage.wait()
    assert not is_pausing(stage)
    warm_up(stage)
    committed = stage.plan.resume_step + 3
    answer(stage)
    assert (len(stage.ranks), stage.plan.resume_step) == (8, committed + 1)
    assert stage.plan.megatron.is_warm and not stage.plan.redone


def test_the_successor_warms_up_while_the_others_still_recover(successors):
    stage = training(successors)
    stage.replace(kill(stage))
    stage.wait()
    assert stage.controller.phase is Phase.REBUILDING
    assert stage.ready[GPU] in stage.sent(WarmSpares)[-1].members


def test_a_node_that_comes_during_the_recovery_warms_up_at_once(successors):
    stage = training(successors)
    stage.lose_node(3)
    answer(stage)
    stage.node_returns(3)
    stage.wait()
    assert stage.controller.phase is Phase.REBUILDING
    assert stage.sent(WarmSpares)[-1].members == (stage.ready[GPU], stage.ready[PARTNER])


@pytest.mark.parametrize("device", [OTHER, GPU], ids=str)
def test_a_successor_warms_up_only_for_the_stage_that_it_gets_back(successors, device):
    stage = training(successors, stages=2)
    lost = kill(stage, device)
    train(stage)
    stage.replace(lost)
    stage.wait()
    ordered = stage.sent(WarmSpares)[-1].stage
    warm_up(stage, device)
    answer(stage)
    (place,) = (place for place, member in stage.plan.placement if member.device == device)
    assert ordered == place.stage


def test_a_successor_that_is_ready_before_the_plan_is_still_cold(successors):
    stage = training(successors)
    stage.replace(stage.kill(GPU, starting=True))
    answer(stage)
    assert stage.plan.megatron.awaited == (GPU,)


@pytest.mark.parametrize(
    "options", [{"may_train_on": False}, {"fewest_replicas": 4}, {"start": 25}], ids=str
)
def test_a_job_that_is_deterministic_cannot_shrink_or_starts_quickly_waits(successors, options):
    stage = training(successors, **options)
    lost = kill(stage)
    assert stage.plan.generation == 1
    stage.replace(lost)
    assert len(stage.ranks) == 8 and not stage.plan.megatron.awaited


def test_a_warm_spare_needs_no_forecast(successors):
    stage = training(successors, spares=1)
    stage.wait()
    stage.processes = dict.fromkeys(stage.sent(WarmSpares)[-1].members, (Origin.WARM_SPARE,))
    kill(stage)
    assert len(stage.ranks) == 8 and "training on" not in stage.plan.reason


def test_a_guest_forms_once_it_is_clear_that_no_successor_comes(successors):
    stage = training(successors, **WITH_GUESTS)
    kill(stage)
    train(stage)
    stage.report(3, WarmedUp(2, stage.ready[PARTNER]))
    assert not is_pausing(stage)
    stage.record(3, starting=False)
    stage.wait()
    stage.report(3, WarmedUp(2, stage.ready[PARTNER]))
    stage.wait()
    answer(stage)
    assert stage.plan.guest_members == {stage.ready[PARTNER]}


def test_a_second_kill_during_the_warm_up_waits_for_neither_successor(successors):
    stage = training(successors)
    stage.replace(kill(stage))
    train(stage)
    kill(stage, OTHER)
    assert stage.plan.megatron.is_warm and stage.plan.megatron.awaited == (OTHER, GPU)


def test_the_job_trains_on_again_if_the_successor_dies_as_the_ranks_pause_for_it(successors):
    stage = training(successors)
    stage.replace(kill(stage))
    train(stage)
    warm_up(stage)
    kill(stage)
    assert (stage.plan.generation, stage.plan.megatron.awaited) == (3, (GPU,))


def rejoined(successors, pause=20, why_not=""):
    stage = training(successors)
    stage.replace(kill(stage))
    train(stage, pause)
    warm_up(stage, why_not=why_not)
    stage.successors = False
    answer(stage)
    stage.successors = successors
    assert len(stage.ranks) == 8
    train(stage, pause)
    stage.now += 2 * LIMITS.flap_window_seconds
    return stage


@pytest.mark.parametrize(("pause", "trains_on"), [(20, True), (100, False)])
def test_the_measured_pauses_decide_the_next_time(successors, pause, trains_on):
    stage = rejoined(successors, pause)
    stage.replace(kill(stage))
    assert len(stage.ranks) == (6 if trains_on else 8)
    assert ("so the job trains on" if trains_on else "the job waits") in stage.plan.reason


def test_the_forecast_has_each_measured_time_without_its_step(successors):
    stage = training(False)
    stage.replace(kill(stage))
    train(stage, pause=11)
    warm_up(stage)
    answer(stage)
    train(stage, pause=31)
    if successors:
        stage.succeed()
        stage.commit(stage.plan.resume_step + 4)
    kill(stage, OTHER)
    # The successor was warm 111 s after the plan, and a quarter of 101 s was lost meanwhile.
    assert "loses about 141 s, and training on while they warm up 65 s" in stage.plan.reason


def test_a_successor_joins_cold_if_its_warm_up_fails_and_the_job_waits_next_time(successors):
    stage = rejoined(successors, why_not="the model cannot be built")
    stage.replace(kill(stage))
    assert len(stage.ranks) == 8 and "the job waits" in stage.plan.reason


def test_a_successor_whose_warm_up_never_ends_joins_cold(successors):
    stage = training(successors)
    stage.replace(kill(stage))
    train(stage)
    stage.wait(4 * 180)
    stage.wait()
    answer(stage)
    assert len(stage.ranks) == 8


def test_a_rank_that_never_keeps_its_process_does_not_make_the_job_pause_for_ever(successors):
    stage = training(successors)
    stage.replace(kill(stage))
    train(stage)
    warm_up(stage)
    stage.processes[stage.ranks[0]] = Origin.NEW, "it is inside a with", False, False, True
    stage.answer()
    assert len(stage.ranks) == 8 and not stage.plan.megatron.awaited


def test_a_degraded_gpu_that_gets_no_warm_up_joins_at_its_first_pause(successors):
    stage = training(successors)
    lost = kill(stage)
    train(stage)
    stage.ready[GPU] = Member(GPU, lost.incarnation + 1)
    stage.record(GPU.node, degraded=(GPU,))
    stage.wait()
    stage.report(GPU.node, WarmedUp(2, stage.ready[PARTNER]))
    answer(stage)
    assert len(stage.ranks) == 8


def test_a_node_that_returns_shortly_before_the_end_joins_at_its_first_pause(successors):
    stage = training(successors, steps=200)
    stage.lose_node(3)
    answer(stage)
    train(stage)
    stage.successors = False
    stage.node_returns(3)
    stage.wait()
    answer(stage)
    assert len(stage.ranks) == 8


@pytest.mark.parametrize(("spare", "trains_on"), [(0.04, True), (0.01, False)])
def test_a_job_waits_if_fewer_replicas_might_not_fit(successors, spare, trains_on):
    stage = training(successors, model=small_model(2, 4))
    resting, more = (whole_bytes(stage.shape, replicas) for replicas in (4, 3))
    reading = MemoryReading(1, 24, round(more / (1 - spare)), 0, resting, peak=resting)
    stage.report(0, step_done(1, stage.ranks[0], 4, stage.now, memory=reading))
    stage.replace(kill(stage))
    assert len(stage.ranks) == (6 if trains_on else 8)


def test_a_wrong_result_on_fewer_replicas_ends_training_on_but_not_recovery_in_place(successors):
    stage = training(successors)
    known = StepResult(6, 5.0, 2.0, 24)
    for step in 5, 6:
        stage.snapshot(step)
    stage.results[SnapshotId(1, 6)] = (known,)
    stage.replace(kill(stage))
    stage.run()
    assert stage.check(StepResult(6, 5.0, 3.0, 24))
    stage.processes = {}
    stage.answer()
    assert (len(stage.ranks), stage.plan.is_in_place) == (8, False)
    train(stage, pause=180)
    assert not stage.check(known)
    stage.replace(kill(stage, OTHER))
    assert (len(stage.ranks), stage.plan.is_in_place) == (8, True)


def test_a_rerun_that_a_kill_interrupts_keeps_its_layout(successors):
    stage = training(successors)
    first, found = stage.ranks[0], (AnomalyKind.SPIKE, Diagnosis.UNDECIDED, Remedy.REDO)
    stage.report(0, Anomaly(1, first, 5, 0, *found, (), "the loss was high", 0.0, 0.0, 5, True))
    answer(stage)
    stage.run()
    stage.replace(kill(stage))
    assert (stage.plan.generation, stage.plan.pending_rerun.step, len(stage.ranks)) == (3, 5, 8)


@pytest.mark.parametrize("has_snapshot", [False, True])
def test_the_snapshot_of_an_unreported_first_step_shows_that_a_job_has_trained(
    successors, has_snapshot
):
    shape = shape_of(replicas=4, batch=24, why_new_processes="", may_train_on=True)
    stage = MegatronStage(replace(shape, steps=100_000), successors=successors, runs=False)
    stage.now += 180
    stage.run()
    if has_snapshot:
        stage.snapshot(0)
    kill(stage)
    # A new leader does not know how long the first start took, and so has no forecast.
    assert ("so the job trains on" in stage.plan.reason) == (has_snapshot and not successors)
