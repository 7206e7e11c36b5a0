"""The controller waits for storage, and gives up only the nodes on which it hangs alone."""

import random
from dataclasses import replace

import pytest
from megatron_stage import LIMITS, MegatronStage, shape_of

from everstep.elastic.controller.state.saves import NO_SAVES
from everstep.elastic.planning.shape.job_shape import LaunchedNodes
from everstep.elastic.protocol.messages import (
    CommandWatched,
    ConnectionLost,
    Fence,
    Quiesce,
    StorageChecked,
    StorageHolds,
)

TIMEOUT = 100.0
LONG = 400
EVERY = 0, 1, 2


@pytest.fixture
def stage():
    stage = MegatronStage()
    stage.commit(0)
    return stage


def without_hooks(silence=None):
    shape = shape_of(tensor=1, fewest_replicas=3, only_restarts=True)
    limits = LIMITS.model_copy(update={"silence_timeout_seconds": silence})
    return MegatronStage(shape, spares=1, checkpoints=NO_SAVES, limits=limits)


def hang(stage, seconds, held=(), others=(), *, is_moving=False):
    """Storage holds up the workers of the nodes `held`, and hangs on the `others` too."""
    for _ in range(int(seconds)):
        for node in stage.lives:
            members = tuple(it for it in stage.ready.values() if it.device.node == node)
            what = "/data/a.bin" * (node in (*held, *others))
            report = StorageChecked(node, what, members * (node in held), TIMEOUT, is_moving)
            stage.report(node, report)
        stage.wait(1.0)


def nodes_of(stage):
    return {member.device.node for member in stage.ranks}


def time_out(stage):
    error = "gloo: Timed out waiting 60000ms for recv operation to complete"
    stage.report(0, ConnectionLost(stage.plan.generation, stage.ranks[0], error))


@pytest.mark.parametrize("held", [EVERY, (0,)])
def test_stall_of_all_nodes_has_no_limit_whoever_needs_the_storage(stage, held):
    hang(stage, LONG, held, EVERY)
    hang(stage, 1)
    assert stage.sent(StorageHolds) and not stage.sent(Quiesce)
    (hangs,) = stage.entries("storage_hangs")
    assert hangs["nodes"] == [0, 1, 2] and "node0/0 waits for /data/a.bin" in hangs["reason"]
    assert stage.entries("storage_answers")[0]["seconds"] == LONG + 1


def test_node_is_left_alone_while_training_goes_on(stage):
    hang(stage, LONG, others=[1])
    assert stage.entries("storage_hangs") and not stage.sent(StorageHolds)
    # A middle stage reads no microbatch, so only other nodes show that an evaluation advances.
    hang(stage, LONG, [1], is_moving=True)
    assert not stage.sent(Quiesce)


@pytest.mark.parametrize("has_new_leader", [False, True])
def test_lone_node_is_replaced_even_if_its_ranks_cannot_be_killed(stage, has_new_leader):
    hang(stage, TIMEOUT, [1])
    assert not stage.sent(Quiesce)
    hang(stage, 1, [1])
    assert "the storage of node1 alone has held up" in stage.sent(Quiesce)[0].reason
    if has_new_leader:
        stage.succeed()
    stage.answer(0, 2)
    hang(stage, LIMITS.lease_seconds + 2, [1])
    assert nodes_of(stage) == {0, 2} and stage.plan.resume_step == 1
    assert [it["kind"] for it in stage.entries("attempt_failed")] == ["storage"]
    assert not stage.sent(Fence) and not stage.entries("failure")

    stage.run()
    stage.commit(1)
    hang(stage, LIMITS.flap_window_seconds + 10, [1])
    assert len(stage.sent(Quiesce)) == 1
    hang(stage, 2)
    assert "can join" in stage.sent(Quiesce)[-1].reason


def test_recovery_during_a_stall_kills_no_worker_until_it_is_over(stage):
    stage.replace(stage.kill(stage.devices[0], starting=True))
    hang(stage, LONG, EVERY)
    assert not stage.sent(Fence)
    hang(stage, LIMITS.quiesce_timeout_seconds + 1)
    assert stage.sent(Fence)


def test_reports_of_a_silent_agent_expire(stage):
    hang(stage, 20, [1])
    stage.wait(TIMEOUT)
    assert stage.entries("storage_answers") and not stage.sent(Quiesce)


@pytest.mark.parametrize(("others", "left"), [((), {0, 2}), (EVERY, {0, 1, 2})])
def test_timeout_of_gloo_is_an_error_of_storage(stage, others, left):
    hang(stage, 3, EVERY)
    hang(stage, 45, [1], others)
    time_out(stage)
    hang(stage, 3, [1], others)
    stage.answer()
    assert [it["kind"] for it in stage.entries("attempt_failed")] == ["storage"]
    assert nodes_of(stage) == left


def test_short_wait_is_not_blamed_for_a_timeout(stage):
    hang(stage, 2, [1])
    time_out(stage)
    hang(stage, 3, [1])
    stage.answer()
    assert nodes_of(stage) == set(EVERY)


def test_needed_node_gets_the_jobs_whole_patience():
    stage = MegatronStage(shape_of(fewest_replicas=3))
    hang(stage, TIMEOUT + stage.checkpoints.timeout_seconds, [1])
    assert not stage.sent(Quiesce)
    hang(stage, 1, [1])
    assert stage.sent(Quiesce)


def test_nodes_that_read_nothing_do_not_make_an_outage_look_local():
    stage = MegatronStage(shape_of(replicas=4), spares=6)
    hang(stage, LONG, [0, 3])
    assert not stage.sent(Quiesce)


def test_spare_whose_storage_hangs_is_the_last_choice():
    for hung, chosen in (3, 4), (4, 3):
        stage = MegatronStage(spares=4)
        stage.commit(0)
        hang(stage, 2, others=[hung])
        stage.lose_node(1)
        stage.answer()
        assert nodes_of(stage) == {0, 2, chosen}


def test_command_without_hooks_keeps_its_node_until_its_own_timeout():
    stage = without_hooks()
    hang(stage, LONG, [1])
    assert not stage.sent(Quiesce)
    time_out(stage)
    stage.answer()
    assert nodes_of(stage) == {0, 2, 3}


def test_silence_counts_from_the_end_of_a_stall():
    stage = without_hooks(silence=60.0)
    hang(stage, 60, EVERY)
    for member in stage.ranks:
        stage.report(member.device.node, CommandWatched(1, member, True, None))
    hang(stage, LONG, EVERY)
    hang(stage, 55)
    assert not stage.sent(Quiesce)
    hang(stage, 6)
    assert "all ranks silent" in stage.sent(Quiesce)[0].reason


@pytest.mark.parametrize("seed", range(20))
def test_node_is_replaced_exactly_when_it_alone_has_held_up_the_job(stage, seed):
    draw = random.Random(seed)
    alone = []
    while not stage.sent(Quiesce):
        held = draw.sample(EVERY, draw.choice([0, 1, 1, 1, 2, 3]))
        others = draw.sample(EVERY, draw.choice([0, 0, 1, 3]))
        is_alone = len(held) == len({*held, *others}) == 1
        for _ in range(draw.randrange(150)):
            hang(stage, 1, held, others)
            alone = [*alone, *held] if alone[-1:] == held else held
            alone = alone if is_alone else []
            assert bool(stage.sent(Quiesce)) == (len(alone) > TIMEOUT)
            if stage.sent(Quiesce):
                break


def test_stuck_thread_elsewhere_does_not_excuse_a_dead_mount():
    stage = MegatronStage(shape_of(replicas=6), spares=4)
    stage.commit(0)
    hang(stage, TIMEOUT + 1, [1], [4])
    assert "the storage of node1 alone" in stage.sent(Quiesce)[0].reason


@pytest.mark.parametrize("launched", [None, LaunchedNodes(3, True, False)])
def test_start_waits_for_an_agent_that_a_stall_keeps_from_registering(launched):
    class WithoutLastAgent(MegatronStage):
        def record(self, node, **fields):
            if node < 2:
                super().record(node, **fields)

    stage = WithoutLastAgent(replace(shape_of(), launched=launched), runs=False)
    del stage.lives[2]
    hang(stage, LIMITS.spawn_timeout_seconds + LONG, others=[0, 1])
    hang(stage, 5)
    assert not stage.finish and not stage.controller.plans
    stage.wait(LIMITS.spawn_timeout_seconds)
    assert stage.finish or stage.controller.plans
