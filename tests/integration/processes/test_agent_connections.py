"""Connections that show that an agent is gone, over real sockets."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

import pytest

from everstep.elastic.leader import agent_connections
from everstep.elastic.leader.agent_connections import Contact, until_connection_refused
from everstep.elastic.rendezvous.server import RendezvousServer


class Listener:
    """A server that keeps its connections until it is closed."""

    def __init__(self) -> None:
        self.accepted: asyncio.Queue[asyncio.StreamWriter] = asyncio.Queue()

    async def start(self) -> str:
        self._server = await asyncio.start_server(self._serve, "127.0.0.1", 0)
        return f"127.0.0.1:{self._server.sockets[0].getsockname()[1]}"

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.accepted.put_nowait(writer)

    async def close(self) -> None:
        self._server.close()


def run(scene: Callable[[], Awaitable[None]]) -> None:
    async def bounded() -> None:
        await asyncio.wait_for(scene(), 20)

    asyncio.run(bounded())


def test_it_ends_when_connections_are_refused() -> None:
    async def scene() -> None:
        listener = Listener()
        held = asyncio.create_task(until_connection_refused(await listener.start(), Contact(15)))
        connection = await listener.accepted.get()
        await listener.close()
        assert not held.done()
        connection.close()
        await held

    run(scene)


def test_a_connection_that_somebody_cut_is_made_again(monkeypatch: pytest.MonkeyPatch) -> None:
    # Whoever waits that long after the second end misses the end of the process.
    monkeypatch.setattr(agent_connections, "LONGEST_PAUSE_SECONDS", 1000.0)

    async def scene() -> None:
        listener = Listener()
        held = asyncio.create_task(until_connection_refused(await listener.start(), Contact(15)))
        (await listener.accepted.get()).close()
        again = await listener.accepted.get()
        assert not held.done()
        await listener.close()
        again.close()
        await held

    run(scene)


def test_a_host_that_was_never_reached_is_not_called_gone(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(agent_connections, "FIRST_PAUSE_SECONDS", 0.0)

    async def scene() -> None:
        attempts: asyncio.Queue[str] = asyncio.Queue()

        async def refuse(host: str, port: int) -> None:
            attempts.put_nowait(f"{host}:{port}")
            raise ConnectionRefusedError

        monkeypatch.setattr(asyncio, "open_connection", refuse)
        held = asyncio.create_task(until_connection_refused("a.firewall:7", Contact(15)))
        for _ in range(5):
            assert await attempts.get() == "a.firewall:7"
        assert not held.done()
        held.cancel()

    run(scene)


def test_an_agent_counts_as_silent_only_while_it_does_not_answer() -> None:
    async def until(contact: Contact, *, is_silent: bool) -> None:
        while contact.is_silent != is_silent:
            await asyncio.sleep(0.01)

    async def scene() -> None:
        server, contact = RendezvousServer("token"), Contact(0.2)
        contact.record_failure()
        address = await server.start("127.0.0.1")
        held = asyncio.create_task(until_connection_refused(address, contact))
        await until(contact, is_silent=False)
        (connection,) = server._connections.values()
        connection.transport.pause_reading()
        await until(contact, is_silent=True)
        connection.transport.resume_reading()
        await until(contact, is_silent=False)
        await server.close()
        await held
        assert contact.is_silent and not server.refused

    run(scene)
