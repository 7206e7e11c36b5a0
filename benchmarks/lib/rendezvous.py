"""Where the ranks of benchmarks and tests meet, which have no agent."""

from __future__ import annotations

import asyncio
from multiprocessing.connection import Connection

from everstep.elastic.rendezvous.server import RendezvousServer


def serve(connection: Connection, host: str) -> None:
    """Serve a store, for ranks without an agent, until the other end of `connection` closes.

    The main function of a process of its own; first sends host:port. The token is empty.
    """
    asyncio.run(_serve_until_closed(connection, host))


async def _serve_until_closed(connection: Connection, host: str) -> None:
    server = RendezvousServer("")
    connection.send_bytes((await server.start(host)).encode())
    closed = asyncio.Event()
    asyncio.get_running_loop().add_reader(connection.fileno(), closed.set)
    await closed.wait()
    await server.close()
