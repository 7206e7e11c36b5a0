"""Hangs and slow GPUs are found in a job with guests, and nobody who only waits is blamed."""

from dataclasses import replace

import pytest
from builders import step_done
from megatron_cluster import Cluster
from megatron_stage import shape_of

from everstep.elastic.config.health import HealthConfig
from everstep.elastic.controller.workers.slow_devices import SlowDevices
from everstep.elastic.controller.workers.stalls import Stalls
from everstep.elastic.planning.shape.job_shape import GuestRules
from everstep.elastic.protocol.topology import Member
from everstep.health.events import DeviceId
from everstep.health.hangs import StackSnapshot, diagnose
from everstep.health.heartbeat import Activity, Heartbeat, Span
from everstep.health.liveness import Liveness
from everstep.trainer.worker.stand_in import StandIn

SETTINGS = HealthConfig(progress_floor_seconds=10.0, progress_initial_seconds=60.0)


def whole(rank, is_waiting=True, **begun):
    """One of the three ranks of a whole replica on node 0, in or after step 4."""
    at = DeviceId(0, rank), (f"line {rank}",)
    return StackSnapshot(*at, begun=begun, rank=rank, is_waiting=is_waiting, step=4, next_step=5)


def guest(rank, is_waiting=True, **begun):
    """Rank 3 or 4, on node 1."""
    return replace(whole(rank, is_waiting, **begun), device=DeviceId(1, rank - 3), guest=1)


def awaiting(rank, step):
    return replace(guest(rank), step=step - 1, next_step=step, awaits_step=True)


WAITING = [whole(0), whole(1), whole(2)]


@pytest.mark.parametrize(
    ("ranks", "named"),
    [
        ([*WAITING, guest(3), guest(4, False)], [4]),
        ([whole(0), whole(1, False), whole(2), guest(3), guest(4)], [1]),
        ([whole(0), whole(1, False), whole(2), awaiting(3, 5), awaiting(4, 5)], [1]),
        ([*WAITING, awaiting(3, 5), awaiting(4, 5)], []),
        ([*WAITING, awaiting(3, 4), guest(4)], [3]),
        # Only rank 0 gives orders.
        ([replace(whole(0), next_step=4), *WAITING[1:], awaiting(3, 4), awaiting(4, 4)], []),
    ],
)
def test_who_is_named(ranks, named):
    assert [each.rank for each in diagnose(ranks).named] == named


def test_a_guest_that_ignores_its_order_is_told_by_the_step():
    hang = diagnose([*WAITING, awaiting(3, 4), guest(4)])
    assert hang.named[0].step == 4
    assert str(hang).startswith(
        "guest rank 3 (node1/0) did not reach the collective; guest "
        "rank 3 (node1/0) is at line 3 and has "
        "not started iteration 5, which rank 0 has started; rank 0 (node0/0) waits"
    )


def test_groups_of_one_name_in_two_worlds_are_not_compared():
    hang = diagnose([*(whole(n, tp=90) for n in range(3)), guest(3, tp=31), guest(4, False, tp=30)])
    assert hang.named[0].recorded == "after 30 collectives in tp, while rank 3 started 31"


def beat(where, activity, waiting, longest=0.1):
    """After a wait of `longest` seconds in the same activity of an earlier step."""
    current, before = Span(activity, 4, 1, False, 0, 0), Span(activity, 3, 1, False, 0, longest)
    return Heartbeat(where.device, 1, current, waiting, (before,), where)


def stall_of(*heartbeats):
    liveness = Liveness(SETTINGS, 0.0)
    for each in heartbeats:
        liveness.started(each.device, 1, 0.0)
        liveness.observe(each, 0.0)
    assert not liveness.expired(0.0, ())
    return liveness.stalled()


def cause_of(*nodes):
    stalls = Stalls()
    stalls.watch(1)
    for heartbeats in nodes:
        stalls.record_stall(heartbeats[0].device.node, stall_of(*heartbeats))
    return stalls.cause([Member(each[0].device, 1) for each in nodes], 0.0, grace_seconds=0.0)


def test_a_guest_sits_out_an_evaluation_of_any_length():
    idle = beat(awaiting(3, 5), Activity.AWAITING_STEP, 1e6)
    evaluating = beat(whole(0), Activity.VALIDATION, 1.0)
    assert stall_of(idle, evaluating) is None
    assert cause_of([evaluating], [idle]) is None
    # In a planned pause the whole ranks stop first.
    assert cause_of([idle]) is None


def test_the_long_waits_of_a_guest_do_not_delay_the_report_of_a_hang():
    idle = beat(awaiting(3, 5), Activity.AWAITING_STEP, 12.0, longest=3600.0)
    stuck = beat(whole(0, False), Activity.VALIDATION, 11.0)
    assert stall_of(idle, stuck).device == stuck.device
    cause = cause_of([stuck], [idle])
    assert "node0/0 has waited in validation for 11 s" in cause
    assert "; rank 0 (node0/0) did not reach the collective" in cause


def test_a_guest_that_is_too_busy_for_heartbeats_has_not_ignored_its_order():
    stand_in = StandIn(1.0)
    stand_in.heard(beat(awaiting(3, 4), Activity.AWAITING_STEP, 0.1), 0.0)
    assert not diagnose([*WAITING, stand_in.heartbeat(5.0, cpu_seconds=5.0).stack_snapshot]).named


def slow_slots(seconds):
    """Which places are found slow at TP4 x DP2, where replica 1 is a guest without slot 0."""
    cluster = Cluster(
        shape_of(tensor=4, replicas=2, batch=24, guests=GuestRules(degrees=(3,), always=True))
    )
    plan = cluster.plan(4)
    assert plan.guests
    found = SlowDevices(cluster.shape, 60.0)
    for step in range(plan.resume_step, plan.resume_step + 30):
        for at, member in plan.placement:
            own = seconds(at.replica, at.slot)
            found.add(step_done(plan.generation, member, step, 0.0, own_seconds=own), plan, 0.0)
    return [(at.replica, at.slot) for at, each in plan.placement if each.device in found.slowness]


def test_a_gpu_of_a_guest_is_compared_with_those_that_have_as_many_heads():
    assert slow_slots(lambda replica, _: 1.5 if replica else 1.0) == []
    assert slow_slots(lambda replica, slot: (3.0 if slot == 3 else 1.5) if replica else 1) == [
        (1, 3)
    ]


def test_whole_ranks_are_judged_while_a_guest_has_no_microbatch():
    assert slow_slots(lambda replica, slot: 0.0 if replica else 1.0 + (slot == 2)) == [(0, 2)]
