"""The status that `everstep status` reads from the store while user code blocks the job."""

import asyncio

from builders import step_done
from stage import running

from everstep.elastic.launch.stored_status import stored_status
from everstep.elastic.protocol.keys import encode, key_of, leader_key
from everstep.elastic.protocol.messages import Adopt, NodeProgress, UserCodeSlow
from everstep.elastic.store.memory import MemoryStore
from everstep.health.heartbeat import Activity


async def status_of(messages, now):
    store = MemoryStore()
    await store.put(leader_key("job"), b"controller0")
    for message in messages:
        await store.put(key_of("job", message), encode(message))
    return await stored_status(store, "job", now)


def test_a_wait_for_data_is_shown_until_a_step_is_committed_or_its_reports_cease():
    plan = running().plan
    first, last = plan.placement[0].member, plan.placement[-1].member

    def status(committed_at, now):
        slow = NodeProgress(0, (UserCodeSlow(first, 4, Activity.DATA, 200.0, 300.0),))
        done = NodeProgress(1, (step_done(1, last, 3, committed_at),))
        return asyncio.run(status_of([Adopt(plan), slow, done], now))

    waiting = status(committed_at=100.0, now=301.0)
    assert waiting.condition == "waiting_for_data"
    assert waiting.reason == "node0/0 has been waiting for the data of step 4 for 3 min 20 s"
    assert status(committed_at=300.5, now=301.0).condition != waiting.condition
    assert status(committed_at=100.0, now=400.0).condition != waiting.condition
