"""What a leader asks of the store to claim the run's files, and to wait for agents."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from everstep.elastic.leader import roll_call
from everstep.elastic.leader.election import Leadership
from everstep.elastic.leader.roll_call import Life, RollCall
from everstep.elastic.protocol.keys import agent_key, encode, permit_key
from everstep.elastic.protocol.messages import AgentRecord
from everstep.elastic.store.memory import MemoryStore
from everstep.elastic.store.port import Guard

CLAIM_SECONDS = 5.0


@pytest.mark.parametrize(
    ("delays", "seconds_left"), [([1.0], 4.0), ([60.0, 1.0], 4.0), ([6.0, 6.0], -1.0)]
)
def test_claim_is_made_once_more_if_the_store_has_used_it_up(monkeypatch, delays, seconds_left):
    spent = []
    loop = Mock(time=lambda: sum(spent))
    monkeypatch.setattr(
        "everstep.elastic.leader.election.asyncio", Mock(get_running_loop=lambda: loop)
    )
    put = AsyncMock(side_effect=lambda *_, **__: spent.append(delays[len(spent)]))
    leadership = Leadership(Mock(put=put), "job", Guard("leader", 1), Mock(), CLAIM_SECONDS)
    assert asyncio.run(leadership.claim_files()) - loop.time() == seconds_left
    assert spent == delays


def roll_of(store, lease_seconds):
    """The roll call of agents that all answer. The store counts its reads."""
    store.get_prefix = AsyncMock(wraps=store.get_prefix)
    return RollCall(store, "job", None, lease_seconds, lambda *_: asyncio.Future())


async def register(store, node):
    await store.put(agent_key("job", node), encode(AgentRecord(node, 1, (), (), "node:7")))


def test_all_records_are_read_only_before_an_agent_is_given_up():
    async def main():
        store = MemoryStore()
        roll = roll_of(store, 60 * roll_call.LOOK_SECONDS)
        for life in Life(0, 1), Life(1, 1):
            roll.connect(life, "node:7", lambda: None)
            roll.record_absent(life, 0)
        await register(store, 0)
        assert [await roll.overdue() for _ in range(61)] == [[]] * 60 + [[Life(1, 1)]]
        assert store.get_prefix.call_count == 1

    asyncio.run(main())


def test_new_leader_hears_of_returning_agents_without_polling(monkeypatch):
    monkeypatch.setattr(roll_call, "LOOK_SECONDS", 1e-6)

    async def main():
        store = MemoryStore()
        for node in range(64):
            await store.put(permit_key("job", node, 1), b"node:7")
        reading = asyncio.create_task(roll_of(store, 1e6).read_job())
        for node in range(64):
            await asyncio.sleep(0)
            await register(store, node)
        found = await asyncio.wait_for(reading, 30)
        assert (len(found.values), store.get_prefix.call_count) == (128, 2)

    asyncio.run(main())
