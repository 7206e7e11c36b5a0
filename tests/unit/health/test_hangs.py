"""The diagnosis of a hang names a rank only if the cause is clear."""

from dataclasses import replace

from builders import limits

from everstep.health.events import DeviceId
from everstep.health.hangs import StackSnapshot, diagnose
from everstep.health.heartbeat import Activity, Heartbeat, Span
from everstep.health.liveness import Liveness


def test_deadlines_know_compilation():
    device, liveness = DeviceId(0, 0), Liveness(limits(), 0.0)
    liveness.started(device, 1, 0.0)
    usual = Span(Activity.COMPUTING, 5, 1, False, 0.1, 0.1)
    compiling = StackSnapshot(device, is_rare=True)
    liveness.observe(
        Heartbeat(device, 1, replace(usual, own_seconds=60), None, (usual,), compiling), 0
    )
    assert not liveness.expired(0.0, ())


def rank(number, is_waiting=True, **begun):
    """A rank, of which each node has two."""
    device = DeviceId(*divmod(number, 2))
    return StackSnapshot(device, (f"line {number}",), begun, rank=number, is_waiting=is_waiting)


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


def test_workers_without_ranks_have_no_diagnosis():
    assert diagnose([]) is None
    assert diagnose([StackSnapshot(DeviceId(0, 0))]) is None
