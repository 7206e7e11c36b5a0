"""An agent fetches a value from another agent's rendezvous store once for all of its ranks."""

import asyncio
from contextlib import asynccontextmanager

import msgspec

from everstep.elastic.rendezvous.server import Await, Put, RendezvousServer, Value

KEY = "1/master"


class Noting(RendezvousServer):
    def __init__(self):
        super().__init__("token")
        self.requests = asyncio.Queue()

    async def _serve(self, request, reader):
        self.requests.put_nowait(request)
        return await super()._serve(request, reader)


@asynccontextmanager
async def waiting_ranks():
    """Yield the plan's store, and four ranks that wait for its key at their own agent."""
    source, agent, ranks = Noting(), Noting(), []
    far, near = [await it.start("127.0.0.1") for it in (source, agent)]
    try:
        async with asyncio.timeout(60):
            for _ in range(4):
                ranks.append(asyncio.create_task(agent._ask_peer(near, Await(KEY, far))))
                await agent.requests.get()
            assert await source.requests.get() == Await(KEY)
            yield source, ranks
    finally:
        await agent.close()
        await source.close()


async def check_all_get_the_value(source, ranks):
    source._answer(Put(KEY, b"host:1"))
    assert set(await asyncio.gather(*ranks)) == {msgspec.msgpack.encode(Value(b"host:1"))}
    assert source.requests.empty()


def test_the_ranks_of_a_node_share_one_request():
    async def run():
        async with waiting_ranks() as (source, ranks):
            await check_all_get_the_value(source, ranks)

    asyncio.run(run())


def test_the_others_get_the_value_if_the_first_rank_dies():
    async def run():
        async with waiting_ranks() as (source, (first, *others)):
            first.cancel()
            await source.requests.get()
            await check_all_get_the_value(source, others)

    asyncio.run(run())


def test_all_ranks_get_an_error_if_the_other_agent_ends():
    async def run():
        async with waiting_ranks() as (source, ranks):
            await source.close()
            errors = await asyncio.gather(*ranks, return_exceptions=True)
            assert all(isinstance(error, ConnectionError) for error in errors)

    asyncio.run(run())
