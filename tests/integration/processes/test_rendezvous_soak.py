"""An agent's rendezvous store deletes the keys of past generations, and only those."""

import asyncio
from contextlib import closing

from everstep.elastic.rendezvous.client import RendezvousStore
from everstep.elastic.rendezvous.server import RendezvousServer

SECONDS = 60.0


async def run_100_generations():
    server = RendezvousServer("")
    address = await server.start("127.0.0.1")

    def connect():
        return closing(RendezvousStore(address, SECONDS))

    def use():
        with connect() as slow:
            slow.set("0/world/0", b"of a worker that is still connecting")
            for generation in range(1, 101):
                with connect() as store:
                    store.set(f"{generation}/world/0", b"address")
            assert slow.get("0/world/0") == b"of a worker that is still connecting"
            assert slow.get("100/world/0") == b"address"
            assert not any(slow.check([f"{generation}/world/0"]) for generation in range(1, 91))

    try:
        await asyncio.to_thread(use)
    finally:
        await server.close()


def test_keys_are_deleted_once_nobody_builds_their_generation():
    asyncio.run(run_100_generations())
