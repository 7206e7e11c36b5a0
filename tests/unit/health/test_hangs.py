"""Two replicas of three slots, each on a node, in which all wait."""

from dataclasses import replace

from builders import limits

from everstep.health.events import DeviceId
from everstep.health.hangs import StackSnapshot, Wait, diagnose
from everstep.health.heartbeat import Activity, Heartbeat, Span
from everstep.health.liveness import Liveness


def voting(node, slot, tensor=9):
    begun = {f"tensor group {node}": tensor, "world group": 4}
    return StackSnapshot(
        DeviceId(node, slot), ("vote",), Wait("world group", 4, "allreduce"), begun
    )


def computing(slot, number=9):
    wait = Wait("tensor group 1", number, "allreduce")
    return StackSnapshot(
        DeviceId(1, slot), ("mlp",), wait, {wait.channel: number, "world group": 3}
    )


def named(*second):
    hang = diagnose([*(voting(0, slot) for slot in range(3)), *second])
    return hang.cause, [each.device.index for each in hang.named if each.device.node]


def test_one_that_skips_a_collective_or_has_one_more():
    assert named(computing(0), computing(1), voting(1, 2, tensor=8)) == ("mismatch", [2])
    assert named(computing(0, 10), voting(1, 1), voting(1, 2)) == ("mismatch", [0])
    other = replace(computing(1), wait=Wait("tensor group 1", 9, "barrier"))
    assert named(computing(0), other, computing(2)) == ("mismatch", [1])


def test_of_two_the_one_that_strays_from_its_past_or_else_both():
    assert named(computing(0), voting(1, 1, 8)) == ("mismatch", [0, 1])
    assert named(computing(0), replace(voting(1, 1, 8), strays=True)) == ("mismatch", [1])


def test_one_that_waits_for_nobody():
    assert named(computing(0), replace(computing(1, 8), wait=None), computing(2)) == ("stuck", [1])


def test_mates_whose_queues_are_full_are_not_blamed():
    step_progress = (replace(computing(slot, n), wait=None) for slot, n in enumerate((7, 2, 7)))
    assert named(*step_progress) == ("stuck", [1])


def test_where_nothing_tells_nobody_is_named():
    assert diagnose([voting(node, 0) for node in range(20)]).named == ()


def test_a_lost_message_is_no_mismatch():
    assert named(computing(0), computing(1, 8), computing(2)) == ("network", [1])


def test_deadlines_know_compilation_and_come_before_the_timeout_of_a_first_step():
    device, liveness = DeviceId(0, 0), Liveness(limits(), 0.0)
    liveness.started(device, 1, 0.0)
    usual = Span(Activity.COMPUTING, 5, 1, False, 0.1, 0.1)
    compiling = StackSnapshot(device, is_rare=True)
    liveness.observe(
        Heartbeat(device, 1, replace(usual, own_seconds=60), None, (usual,), compiling), 0
    )
    assert not liveness.expired(0.0, ())
    waiting = StackSnapshot(device, wait=Wait("world group", 1, "allreduce", limit_seconds=30))
    liveness.observe(Heartbeat(device, 1, replace(usual, cold=True), 25.0, (), waiting), 0.0)
    assert liveness.stalled().workers == (waiting,)


def rank(number, is_waiting=True, **begun):
    """A rank of Megatron's loop, of which each node has two."""
    device = DeviceId(*divmod(number, 2))
    return StackSnapshot(
        device, (f"line {number}",), None, begun, rank=number, is_waiting=is_waiting
    )


def ranks_named(*ranks):
    hang = diagnose(ranks)
    return hang.cause, [each.rank for each in hang.named]


def test_the_rank_with_an_idle_gpu_is_named_and_not_one_that_is_only_behind():
    hang = diagnose([rank(0, a=9), rank(1, False, a=7), rank(2, b=5), rank(3, b=6)])
    assert str(hang) == (
        "rank 1 (node0/1) did not reach the collective; rank 1 "
        "(node0/1) is at line 1 after 7 collectives "
        "in a, while rank 0 started 9; rank 2 (node1/0) waits at line 2 after 5 collectives in "
        "b, while rank 3 started 6"
    )


def test_a_stage_of_a_pipeline_is_named_without_any_count():
    assert ranks_named(rank(0), rank(1), rank(2, False)) == ("stuck", [2])


def test_a_rank_whose_host_waits_for_a_collective_is_not_named():
    assert ranks_named(rank(0, False, gloo=4), rank(1, False, gloo=3)) == ("stuck", [1])


def test_no_rank_is_named_rerun_pending():
    assert ranks_named(rank(0, a=2), rank(1, a=1)) == ("network", [])
    assert ranks_named(rank(0, False), rank(1, False)) == ("stuck", [])
    assert ranks_named(rank(0, False), rank(1), rank(2, False), rank(3)) == ("stuck", [])
    assert ranks_named(rank(0, False)) == ("stuck", [0])


def test_the_report_names_the_rank_that_never_finished_a_collective():
    ranks = [rank(0, a=9), rank(1, a=9), rank(2, b=9), rank(3, b=9)]
    unfinished = {"a": 4}, {"a": 4}, {"b": 6}, {"b": 5}
    ranks = [replace(it, unfinished=left) for it, left in zip(ranks, unfinished, strict=True)]
    assert str(diagnose(ranks)).endswith(
        "rank 3 (node1/1) waits at line 3 and has not finished collective 5 in b, which rank 2 has "
        "finished"
    )
    assert str(diagnose(ranks[:2])).endswith("collective 4 in a, which all members have launched")
    assert ranks_named(*ranks) == ("network", [])


def test_reports_use_the_standard_names_of_groups():
    titles = {
        "team group 0-1": "expert-parallel group 0-1",
        "expert home group 0-1-0": "expert data-parallel group 0-1-0",
        "meeting group": "reshard group",
    }
    for channel, title in titles.items():
        assert str(Wait(channel, 3, "recv")) == f"recv, number 3 of {title}"
