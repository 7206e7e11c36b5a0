"""The status that `everstep status` reads from the store, between two commits."""

import asyncio

import pytest
from builders import STEP_METRICS, first_plan, step_done

from everstep.elastic.launch.stored_job import OtherJob
from everstep.elastic.launch.stored_status import stored_status
from everstep.elastic.protocol.keys import encode, key_of, leader_key, protocol_key
from everstep.elastic.protocol.messages import (
    Adopt,
    NodeProgress,
    RecoveryPhase,
    StepTrained,
    UserCodeSlow,
    WorkerStatus,
)
from everstep.elastic.store.memory import MemoryStore
from everstep.health.heartbeat import Activity


async def status_of(messages, now):
    store = MemoryStore()
    await store.put(leader_key("job"), b"controller0")
    for message in messages:
        await store.put(key_of("job", message), encode(message))
    return await stored_status(store, "job", now)


def test_a_wait_for_data_is_shown_until_a_step_is_committed_or_its_reports_cease():
    plan = first_plan()
    first, last = plan.placement[0].member, plan.placement[-1].member

    def status(committed_at, now):
        slow = NodeProgress(0, (UserCodeSlow(first, 4, Activity.DATA, 200.0, 300.0),))
        done = NodeProgress(1, (step_done(1, last, 3, committed_at),))
        return asyncio.run(status_of([Adopt(plan), slow, done], now))

    waiting = status(committed_at=100.0, now=301.0)
    assert waiting.condition == "waiting_for_data"
    assert waiting.reason == "node0/0 has been waiting for the data of iteration 5 for 3 min 20 s"
    assert status(committed_at=300.5, now=301.0).condition != waiting.condition
    assert status(committed_at=100.0, now=400.0).condition != waiting.condition


def test_a_job_between_two_snapshots_is_silent_only_if_its_steps_cease():
    plan = first_plan()
    members = [member for _, member in plan.placement]
    reports = {members[0]: StepTrained(1, members[0], 90, STEP_METRICS, 199.0, 200.0, 100.0)}
    statuses = tuple(
        WorkerStatus(it, 1, tuple(RecoveryPhase), False, 3, 1, trained=reports.get(it))
        for it in members
    )
    messages = Adopt(plan), NodeProgress(0, (step_done(1, members[1], 3, 100.0),), statuses)
    status = asyncio.run(status_of(messages, 201.0))
    assert (status.condition, status.trained.step) == ("stepping", 90)
    assert (status.step, status.last_commit_at) == (3, 100.0)
    assert asyncio.run(status_of(messages, 300.0)).condition == "silent"


def test_a_job_of_another_protocol_is_refused_with_the_remedy():
    async def read():
        store = MemoryStore()
        await store.put(protocol_key("job"), b"10")
        await stored_status(store, "job", 0.0)

    with pytest.raises(OtherJob, match=r"protocol 10.*Use the job's version"):
        asyncio.run(read())
