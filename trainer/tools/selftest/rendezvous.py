"""A rendezvous store for the ranks of checks, which have no agent."""

from __future__ import annotations

import asyncio
from multiprocessing.connection import Connection

from everstep.elastic.rendezvous.server import RendezvousServer


def serve(connection: Connection, host: str) -> None:
    """Serve a store until the other end of `connection` closes.

    Run this function in its own process. It first sends its host:port. The store's token is empty.
    """
    asyncio.run(_serve_until_closed(connection, host))


async def _serve_until_closed(connection: Connection, host: str) -> None:
    server = RendezvousServer("")
    connection.send_bytes((await server.start(host)).encode())
    closed = asyncio.Event()
    asyncio.get_running_loop().add_reader(connection.fileno(), closed.set)
    await closed.wait()
    await server.close()
