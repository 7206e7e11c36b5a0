"""The aborts after a deadlock reveal a GPU that hangs in a kernel."""

from dataclasses import replace

import pytest
from builders import failed, stall
from megatron_stage import LIMITS, MegatronStage, shape_of

from everstep.elastic.protocol.messages import ConnectionLost, Fence, Origin, Quiesce
from everstep.health.hangs import StackSnapshot


@pytest.fixture
def stage():
    stage = MegatronStage(shape_of(why_new_processes=""))
    stage.commit(4)
    return stage


def deadlock(stage, **where):
    ranks = [StackSnapshot(it.device, rank=n, is_waiting=True) for n, it in enumerate(stage.ranks)]
    for node in {rank.device.node for rank in ranks}:
        workers = tuple(replace(rank, **where) for rank in ranks if rank.device.node == node)
        stage.report(node, stall=replace(stall(node, generation=1), workers=workers))
    stage.wait()
    stage.wait(LIMITS.corroboration_seconds)


def stalled_save(stage):
    deadlock(stage, is_rare=True, is_saving=True)


def disconnect(stage):
    stage.report(0, ConnectionLost(1, stage.ranks[0], "NCCL reported an error"))
    stage.wait(LIMITS.corroboration_seconds)


def leave(stage, late=(), *, is_gpu_busy=True):
    stage.processes = dict.fromkeys(stage.ranks, (Origin.KEPT, ""))
    stage.processes |= dict.fromkeys(
        late, (Origin.NEW, "it did not leave its step", True, is_gpu_busy)
    )
    stage.answer()


def test_the_only_rank_that_cannot_leave_fails_before_the_next_plan(stage):
    hung = stage.ranks[3]
    deadlock(stage)
    leave(stage, [hung])
    stage.wait()
    assert [fence.member for fence in stage.sent(Fence)] == [hung]
    hangs = [(each["cause"], list(each["devices"])) for each in stage.entries("hang")]
    assert hangs == [("network", []), ("kernel", [str(hung.device)])]
    assert stage.plan.generation == 1

    stage.handle(failed(hung, stage.now, hang=True))
    stage.replace(hung)
    leave(stage)
    assert stage.plan.is_in_place and not stage.entries("in_place_failed")


@pytest.mark.parametrize(
    ("trouble", "late"), [(deadlock, 0), (deadlock, 2), (stalled_save, 1), (disconnect, 1)]
)
def test_otherwise_all_communicators_are_aborted_and_no_gpu_is_blamed(stage, trouble, late):
    trouble(stage)
    assert stage.sent(Quiesce)[-1].abort_all
    leave(stage, stage.ranks[:late])
    assert not stage.sent(Fence) and stage.plan.generation == 2


def test_a_deadlock_counts_although_the_leader_changes_while_the_ranks_stop(stage):
    deadlock(stage)
    stage.succeed()
    leave(stage)
    assert [entry["kind"] for entry in stage.entries("attempt_failed")] == ["hang"]


def test_a_late_rank_whose_gpu_has_drained_is_replaced_without_blame(stage):
    deadlock(stage)
    leave(stage, stage.ranks[:1], is_gpu_busy=False)
    assert not stage.sent(Fence) and stage.plan.generation == 2
