"""When a Slurm job saves and requeues. tests/e2e/slurm does the same on a real Slurm."""

import asyncio
import math
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec import structs

from everstep.elastic.allocation import slurm
from everstep.elastic.allocation.requeues import (
    Partition,
    RequeueRecord,
    Training,
    after_allocation,
    horizon,
    hosts_to_avoid,
    next_requeue,
    reason_to_grow,
)
from everstep.elastic.allocation.time_limit import TimeLimit
from everstep.elastic.store.job_clock import HostClocks

DAY = 86_400.0
RECORD = RequeueRecord().in_allocation("7", 4, 0.0)
# Node d of four is lost, e is idle, and f runs another job.
JOB = Training(frozenset("abc"), throughput=0.75, start_seconds=135.0, horizon_seconds=DAY)
PARTITION = Partition(up=frozenset("abcef"), idle=frozenset("e"), held=frozenset("abc"))


def linear(nodes):
    return min(1.0, nodes / 4)


def reason(job=JOB, record=RECORD, forecast=linear, **nodes):
    partition = replace(PARTITION, **{name: frozenset(it) for name, it in nodes.items()})
    return reason_to_grow(job, partition, record, forecast)


def test_job_requeues_only_if_the_gain_exceeds_the_pause():
    assert reason() == (
        "a requeue can add e, and raise the throughput from 75% to 100% for a pause of about 5 min"
    )
    # In 20 minutes, three nodes do what four do in 15.
    assert reason(replace(JOB, horizon_seconds=1201))
    assert not reason(replace(JOB, horizon_seconds=1199))
    assert not reason(replace(JOB, horizon_seconds=-1000))


@pytest.mark.parametrize(("age", "requeues"), [(3600, False), (DAY, True)])
def test_a_large_job_bears_a_small_loss_for_hours_but_not_for_its_whole_allocation(age, requeues):
    seconds = horizon(6 * DAY, 30 * DAY, 16_384, age)
    assert bool(reason(replace(JOB, throughput=0.99, horizon_seconds=seconds))) == requeues


def test_busy_excluded_and_bad_nodes_are_no_reason_to_requeue():
    assert not reason(idle="")
    assert not reason(excluded="e")
    bad = structs.replace(RECORD, bad_hosts={"e": 0.0}, excluded=frozenset("e"))
    assert not reason(record=bad, excluded="e")
    assert reason(record=bad.in_allocation("7", 4, DAY + 1), excluded="e")


def test_job_keeps_training_if_slurm_might_not_start_it_again():
    half = replace(JOB, healthy=frozenset("ab"), throughput=0.5)
    assert not reason(half, up="abe")
    assert reason(half, RECORD.in_allocation("7", 3, 0.0), up="abe")
    assert not reason(required="d")


def test_a_node_that_completes_no_replica_is_no_reason_to_requeue():
    half = replace(JOB, healthy=frozenset("ab"), throughput=0.5)
    record = RECORD.in_allocation("7", 2, 0.0)
    assert not reason(half, record, lambda nodes: nodes // 2 / 2, up="abe")


def test_own_node_counts_if_only_its_agent_died_but_not_if_the_user_drained_it():
    nodes = {"up": "abcd", "held": "abcd", "idle": ""}
    assert "can add d" in reason(**nodes)
    assert not reason(replace(JOB, healthy=frozenset("abcd")), up="abcde", held="abcd")


def test_backoff_doubles_and_survives_a_requeue_but_not_a_new_submission():
    waits = [structs.replace(RECORD, attempts=n).backoff_seconds for n in (0, 1, 2, 3, 50)]
    assert waits == [0, 1800, 3600, 7200, DAY]
    record = structs.replace(RECORD, attempts=2).with_health({"d"}, set(), 5.0)
    assert record.in_allocation("7", 4, 9.0) == record
    assert record.in_allocation("8", 4, 9.0) == RequeueRecord({"d": 5.0}, "8", 4)
    assert not record.with_health(set(), {"d"}, 9.0).bad_hosts


hosts = st.frozensets(st.sampled_from("abcdefgh"))


@given(hosts, hosts, hosts, hosts)
def test_excluded_nodes_always_leave_enough_for_the_job(up, bad, by_user, required):
    partition = Partition(up, frozenset(), frozenset(), by_user, required)
    avoided = hosts_to_avoid(RECORD.with_health(bad, set(), 0.0), partition, 4)
    left = up - by_user - avoided
    assert avoided <= bad - required - by_user
    assert len(left) >= min(4, len(up - by_user))
    assert len(left) <= 4 or not (left & bad) - required


@pytest.mark.parametrize(("may_do_better", "expected"), [(False, 0), (True, 3)])
def test_allocations_that_save_nothing_are_limited(may_do_better, expected):
    ending = {"may_do_better": may_do_better}
    record = RECORD
    for _ in range(expected):
        record = after_allocation(record, has_progressed=False, **ending)
    assert after_allocation(record, has_progressed=False, **ending) is None
    assert after_allocation(record, has_progressed=True, **ending).fruitless == 0


@pytest.mark.parametrize(
    ("fields", "node_changes", "changes", "is_routine"),
    [
        ({}, [], "StartTime=now+10", True),
        ({"attempts": 1}, [], "StartTime=now+10", False),
        ({"excluded": frozenset("d")}, [], "StartTime=now+10", False),
        ({"fruitless": 1}, ["NumNodes=4"], "NumNodes=4 StartTime=now+10", False),
        ({"fruitless": 1}, [], "", False),
    ],
)
def test_only_a_repeated_try_keeps_slurms_hold(fields, node_changes, changes, is_routine):
    requeue = next_requeue(structs.replace(RECORD, **fields), node_changes)
    assert (" ".join(requeue.changes), requeue.is_routine) == (changes, is_routine)


SINFO = """a|allocated|gpu:h100:8(S:0-1)|ib,rack1|main
b|down*|gpu:h100:8|ib|main
c|idle~|gpu:h100:8(S:0)|ib,rack2|main
d|idle|gpu:a100:8|ib|main
e|idle|gpu:h100:8|ethernet|main
f|idle|gpu:h100:8|ib|debug
g|drained|gpu:h100:8|ib|main
h|reserved|gpu:h100:8|ib|main
i|idle*|gpu:h100:8|ib|main
"""


def test_only_nodes_like_the_jobs_own_count_as_idle(monkeypatch):
    def partition(fields):
        job = f"Partition=main NodeList=a ExcNodeList=(null) Features=ib BatchFlag=1 {fields}"

        def ask(*command):
            shown = {"job": job, "reservation": "Nodes=a,h", "--Node": SINFO}
            return shown.get(command[2]) or command[3].replace(",", "\n")

        monkeypatch.setattr(slurm, "ask", ask)
        return slurm.read_partition("7", "ab")

    assert partition("Requeue=1") == Partition({"a", "c"}, {"c"}, {"a"})
    assert partition("Requeue=1 Reservation=ours").idle == {"h"}
    assert not slurm.forbids_requeue("7")
    assert partition("Requeue=0") and slurm.forbids_requeue("7")


def time_limit(end, clock):
    clocks = HostClocks("", lambda: clock["monotonic"], lambda: clock["wall"])
    return TimeLimit({"SLURM_JOB_ID": "7", "SLURM_JOB_END_TIME": end}, clocks)


def test_time_limit_ignores_the_wall_clock_and_leaves_a_short_job_time_to_train():
    clock = {"monotonic": 50.0, "wall": 1000.0}
    long, short, unlimited = (time_limit(end, clock) for end in ("15400", "1600", "NONE"))
    clock |= {"monotonic": 150.0, "wall": 99_999.0}
    assert (long.left, long.notice(600)) == (14_300, 630)
    assert (short.left, short.notice(600)) == (500, 150)
    assert unlimited.left == math.inf


def test_job_trains_on_if_its_time_limit_has_been_extended(monkeypatch):
    clock = {"monotonic": 0.0, "wall": 0.0}
    limit = time_limit("3600", clock)
    monkeypatch.setattr(slurm, "ask", lambda *_: "90000\n")

    async def sleep(seconds):
        clock["monotonic"] += seconds

    async def leads():
        return False

    monkeypatch.setattr(asyncio, "sleep", sleep)
    asyncio.run(limit.until_notice(600, 30, leads))
    assert limit.used == 3600 + DAY - 630
