"""An error that repeats changes the plan or halts the job, and only a bad GPU is blamed for it."""

from dataclasses import replace
from functools import partial
from signal import SIGABRT, SIGKILL, SIGSEGV

import pytest
from builders import stall
from megatron_stage import SAVES, MegatronStage, shape_of

from everstep.elastic.controller.state.saves import NO_SAVES
from everstep.elastic.protocol.attempts import FailureRecord
from everstep.elastic.protocol.messages import (
    ConnectionLost,
    Failed,
    NodeAlive,
    WriteSnapshot,
)
from everstep.health.classify import NoProgress, ProcessExited, classify
from everstep.health.events import DeviceId
from everstep.health.heartbeat import Activity
from everstep.health.probes.process import read_exit

MEMORY = "OutOfMemoryError: CUDA out of memory. Tried to allocate 1.50 GiB."
ASSERT = "AcceleratorError: CUDA error: device-side assert triggered"
ECC = "AcceleratorError: CUDA error: uncorrectable ECC error encountered"
GPU, SPARE = DeviceId(1, 0), DeviceId(3, 0)


@pytest.fixture(params=[False, True], ids=["one leader", "new leaders"])
def successors(request):
    return request.param


@pytest.fixture
def start(successors):
    return partial(training, successors=successors)


def training(**options):
    stage = MegatronStage(**options)
    stage.commit(4)
    return stage


def failure(member, error, now=0.0, fault=None):
    """`error` is an exception, a signal, or the activity in which the worker hangs."""
    if isinstance(error, Activity):
        signal = NoProgress(*member, error, 5, 99.0, stall().deadline)
    elif isinstance(error, str):
        signal = ProcessExited(*member, 1, "", error)
    else:
        signal = ProcessExited(*member, -error, "")
    return Failed(classify(signal, device_healthy=True, now=now), fault, None, None)


def crash(stage, errors, fault=None):
    """These ranks fail in this order and get new workers. The next plan starts, if there is one."""
    ranks, before = stage.ranks, stage.plan.generation
    for rank, error in errors.items():
        stage.now += 0.01
        stage.handle(failure(ranks[rank], error, stage.now, fault))
        stage.replace(ranks[rank])
    stage.answer_and_retry()
    if stage.plan.generation > before:
        stage.run()


def saves_and_halts(stage):
    assert stage.plan.megatron.saves_first
    step = stage.plan.resume_step - 1
    stage.finalize(step)
    stage.script_ends(step, is_early=True)
    assert stage.finish.outcome == "halted" and not stage.entries("quarantined")
    return stage.finish.reason


def without_a_replica(stage):
    lost = stage.kill(GPU)
    stage.answer()
    stage.run()
    assert len(stage.ranks) == 4
    return lost


@pytest.mark.parametrize("error", [MEMORY, ASSERT])
def test_a_software_error_halts_the_second_time_if_the_job_needs_the_gpu(start, error):
    stage = start(shape=shape_of(fewest_replicas=3))
    for _ in range(2):
        crash(stage, {2: error})
    assert error.rstrip(".") in saves_and_halts(stage)


@pytest.mark.parametrize("error", [MEMORY, ASSERT, SIGABRT, SIGSEGV])
def test_an_error_that_follows_its_rank_to_a_spare_ends_the_launch(start, error):
    stage = start(spares=1)
    for device in GPU, GPU, SPARE:
        assert stage.ranks[2].device == device and not stage.plan.megatron.saves_first
        crash(stage, {2: error})
    if error in (MEMORY, ASSERT):
        assert "first on node1/0#1" in saves_and_halts(stage)
        return
    assert "snapshots" in stage.plan.megatron.banned_features
    crash(stage, {2: error})
    stage.finalize(step := stage.plan.resume_step - 1)
    stage.script_ends(step, is_early=True)
    assert "first on node1/0#1" in stage.finish.relaunch.error


def test_a_crash_that_all_gpus_have_had_bans_none_of_them():
    stage = MegatronStage(spares=1)
    stage.commit(4)
    crash(stage, {2: SIGSEGV})
    crash(stage, dict.fromkeys(range(6), SIGSEGV))
    assert stage.ranks[2].device == GPU and "snapshots" in stage.plan.megatron.banned_features


def test_the_halt_names_the_real_error_and_not_the_aborts_that_it_caused(start):
    stage = start()
    crash(stage, {0: SIGABRT, 2: ASSERT, 4: SIGABRT})
    stage.commit(5)
    crash(stage, {0: SIGABRT, 5: ASSERT})
    reason = saves_and_halts(stage)
    assert "device-side assert" in reason and "node1/0" in reason and "SIGABRT" not in reason


def test_an_abort_is_named_by_the_exception_in_its_log(tmp_path):
    log = tmp_path / "worker.log"
    log.write_text(f"terminate called\n  what():  {ECC}\nframe #0\nFatal Python error: Aborted\n")
    assert read_exit(GPU, 1, -SIGABRT, log).raised == ECC
    assert read_exit(GPU, 1, -SIGKILL, log).raised == ""


def test_the_agents_write_the_snapshot_if_the_error_also_prevents_the_save(start):
    stage = start(shape=shape_of(fewest_replicas=3))
    for _ in range(3):
        crash(stage, {2: MEMORY})
    assert stage.sent(WriteSnapshot) and len(stage.entries("plan")) == 3


@pytest.mark.parametrize("spares", [0, 1])
@pytest.mark.parametrize("error", [SIGABRT, Activity.COMPUTING])
def test_a_gpu_stays_banned_once_its_step_succeeds_without_it(start, spares, error):
    stage = start(spares=spares)
    for _ in range(2):
        crash(stage, {2: error})
    stage.commit(6)
    stage.wait()
    assert GPU not in {rank.device for rank in stage.ranks}
    assert stage.controller.generation == stage.plan.generation
    assert [ban.devices for ban in stage.sent(FailureRecord)[-1].bans] == [(str(GPU),)]


def test_crashes_on_one_node_are_tried_without_that_node(start):
    stage = start()
    for rank in 2, 3:
        crash(stage, {rank: SIGSEGV})
    assert {rank.device.node for rank in stage.ranks} == {0, 2}
    assert not stage.plan.megatron.saves_first


@pytest.mark.parametrize(
    ("error", "fault"), [(ECC, None), (SIGKILL, None), (MEMORY, 1)], ids=["ECC", "kill", "injected"]
)
def test_failures_that_are_not_of_software_quarantine_and_never_halt(start, error, fault):
    stage = start()
    for _ in range(3):
        crash(stage, {2: error}, fault)
    assert len(stage.entries("quarantined")) == 1 and not stage.entries("attempt_failed")


@pytest.mark.parametrize(
    "attempts",
    [
        [{0: SIGABRT, 1: SIGKILL}, {2: SIGKILL, 4: SIGABRT}],
        [{0: "KeyError"}, {2: "OSError"}],
        [{0: Activity.SAVING}, {2: Activity.SAVING}],
        [{0: SIGABRT, 2: SIGABRT, 4: SIGABRT}],
    ],
    ids=["aborts after kills", "other errors", "slow storage", "all at once"],
)
def test_unrelated_errors_in_one_step_are_recovered_from(start, attempts):
    stage = start()
    for errors in attempts:
        crash(stage, errors)
    assert len(stage.ranks) == 6 and not stage.plan.megatron.saves_first


@pytest.mark.parametrize(("error", "ranks"), [(MEMORY, 6), (SIGSEGV, 4)])
def test_errors_in_different_steps_quarantine_unless_they_are_of_software(start, error, ranks):
    stage = start()
    for step in 20, 40, 60:
        stage.commit(step)
        crash(stage, {2: error})
    assert len(stage.ranks) == ranks and not stage.plan.megatron.saves_first


@pytest.mark.parametrize("steps_between", [0, 20])
def test_the_job_waits_for_gpus_if_fewer_replicas_do_not_fit(start, steps_between):
    stage = start()
    without_a_replica(stage)
    crash(stage, {0: MEMORY})
    stage.commit(4 + steps_between)
    crash(stage, {0: MEMORY})
    assert "ran out of memory on 4 GPUs" in stage.entries("waiting_for_devices")[0]["reason"]
    assert len(stage.entries("plan")) == 3 and not stage.entries("quarantined")


def test_a_new_leader_remembers_the_layout_that_did_not_fit(start):
    stage = start(checkpoints=NO_SAVES)
    lost = without_a_replica(stage)
    for _ in range(2):
        crash(stage, {0: MEMORY})
    stage.replace(lost)
    stage.run()
    stage.commit(500)
    whole = stage.plan
    assert len(stage.ranks) == 6
    stage.succeed()
    stage.lose_node(2)
    stage.answer()
    assert stage.plan == whole and stage.entries("waiting_for_devices")[-1]["step"] == 500


def lose_connection(stage):
    stage.report(0, ConnectionLost(stage.plan.generation, stage.ranks[0], "ncclInternalError"))


def deadlock(stage):
    for node in range(3):
        stalled = replace(stall(node, stage.plan.generation), activity=Activity.COMPUTING)
        stage.report(node, stall=stalled)


def recover_from(stage, trouble):
    trouble(stage)
    while stage.controller.generation == stage.plan.generation:
        stage.wait()
    for node in range(3):
        stage.handle(NodeAlive(stage.controller.generation, node))
    stage.answer_and_retry()


@pytest.mark.parametrize(
    ("trouble", "error"), [(lose_connection, "ncclInternalError"), (deadlock, "wait")]
)
def test_a_collective_that_keeps_failing_halts_only_after_the_timeout_of_saves(trouble, error):
    stage = training()
    while not stage.plan.megatron.saves_first:
        began_at = stage.now
        recover_from(stage, trouble)
        stage.run()
    assert SAVES.timeout_seconds < began_at < 2 * SAVES.timeout_seconds
    assert error in saves_and_halts(stage)


def test_the_job_keeps_trying_while_its_ranks_cannot_connect():
    stage = training()
    for _ in range(3):
        recover_from(stage, lose_connection)
    assert not stage.plan.megatron.saves_first
