"""The rendezvous store, through which workers exchange the addresses of their communicators.

Each agent serves one store for the job, and a plan names the store to use. The store holds the
small values that torch writes while it builds process groups. Each key is prefixed with its
recovery generation.

The store is a dictionary with a few request types. It replaces torch's TCPStore, which would die
with a worker that hosted it, and would load torch into any other host process. TCPStore also does a
reverse DNS lookup for each peer, which takes seconds if no name server answers.

A generation's keys are needed only while its workers build their groups, and the workers stay
connected for that long. So when a new generation begins, the server deletes the keys of all
generations that have no connected client.

`elastic.wire.frames` describes the protocol. The server rejects a client by closing its connection,
and counts the rejections. It does so if:

- The proof is wrong. This happens when another job's agent had the port before.
- A message is too long. The server reads none of its content.
- A message is not a request that this server handles.

A client that sends nothing but empty messages is never rejected, and gets each one back. That is
how leaders see whether an agent runs.
"""

from __future__ import annotations

import asyncio
import logging
import socket
from collections import defaultdict
from contextlib import closing, suppress
from dataclasses import dataclass, field
from weakref import WeakValueDictionary

import msgspec

from everstep.elastic.linux.tasks import cancel, running
from everstep.elastic.wire.frames import HEADER, PING, frame, log_first_rejection
from everstep.elastic.wire.signatures import (
    CHALLENGE_BYTES,
    HELLO,
    SIGNATURE_BYTES,
    challenge_for,
    check_proof,
    proof_of,
)

MAX_BYTES = 16 << 20
"""The maximum size of a request. Gloo writes a few bytes for each pair of ranks."""
PING_SECONDS = 0.01
"""The pause after an empty message, so that a client without the token cannot keep an agent
busy."""

_log = logging.getLogger(__name__)


class Put(msgspec.Struct, frozen=True, tag="Put"):
    """A request to write a value to the rendezvous store."""

    key: str
    value: bytes


class Add(msgspec.Struct, frozen=True, tag="Add"):
    """A request to add to a counter and return the sum.

    Counters start at 0 and are stored as decimal text.
    """

    key: str
    amount: int


class Await(msgspec.Struct, frozen=True, tag="Await"):
    """A request for a key's value, which is answered once the key exists."""

    key: str
    source: str = ""
    """The host:port of another agent's store that will have the key. This store then fetches the
    value once for all of its clients, so the value must never change."""


class Has(msgspec.Struct, frozen=True, tag="Has"):
    """A request to check for a key. The response is ``1`` if the key exists, and empty if not."""

    key: str


class Value(msgspec.Struct, frozen=True, tag="Value"):
    """The rendezvous store's response to every request."""

    value: bytes


Request = Put | Add | Await | Has


@dataclass(slots=True)
class _Generation:
    """The rendezvous keys of one recovery generation, and the connections that have used them."""

    keys: set[str] = field(default_factory=set)
    clients: set[asyncio.StreamReader] = field(default_factory=set)

    @property
    def is_in_use(self) -> bool:
        return not all(client.at_eof() or client.exception() for client in self.clients)


class RendezvousServer:
    """An agent's rendezvous store, which its event loop serves to clients with the job's token."""

    def __init__(self, token: str) -> None:
        self.refused = 0
        """The number of rejected clients."""
        self._token = token
        self._decoder: msgspec.msgpack.Decoder[Request] = msgspec.msgpack.Decoder(Request)
        self._connections: dict[asyncio.Task[None], asyncio.StreamWriter] = {}
        self._server: asyncio.Server | None = None
        self._values: dict[str, bytes] = {}
        self._written: defaultdict[str, asyncio.Event] = defaultdict(asyncio.Event)
        self._generations: dict[str, _Generation] = {}
        self._fetching: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()

    async def start(self, host: str, port: int = 0) -> str:
        """Listen on `host`, by default on a free port, and return host:port."""
        self._server = await asyncio.start_server(
            self._serve_client, host, port, backlog=socket.SOMAXCONN
        )
        port = self._server.sockets[0].getsockname()[1]
        return f"{host}:{port}"

    async def close(self) -> None:
        """Stop listening, and end every connection."""
        if self._server is not None:
            self._server.close()
        for writer in self._connections.values():
            writer.transport.abort()
        await cancel(*self._connections)

    async def _ask_peer(self, address: str, request: msgspec.Struct) -> bytes:
        """Return the response of the same server on another node. Raises ConnectionError."""
        host, _, port = address.rpartition(":")
        try:
            reader, writer = await asyncio.open_connection(host, int(port))
            with closing(writer):
                writer.write(frame(HELLO))
                writer.write(frame(proof_of(self._token, await _receive(reader, CHALLENGE_BYTES))))
                writer.write(frame(msgspec.msgpack.encode(request)))
                return await _receive(reader, MAX_BYTES)
        except (OSError, EOFError) as error:
            raise ConnectionError(f"{address} did not answer: {error}") from error

    async def _serve_client(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        task = asyncio.current_task()
        assert task is not None
        self._connections[task] = writer
        try:
            # A worker that dies or aborts its connection causes the first two errors. The third
            # comes from `close`, and asyncio would log it.
            with suppress(asyncio.IncompleteReadError, ConnectionError, asyncio.CancelledError):
                await self._converse(reader, writer)
        except (msgspec.DecodeError, ValueError) as error:
            self.refused += 1
            if self.refused == 1:
                peer = writer.get_extra_info("peername")
                log_first_rejection(_log, peer, error)
        finally:
            del self._connections[task]
            writer.close()

    async def _converse(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while not (greeting := await _receive(reader, len(HELLO))):
            writer.write(PING)
            await writer.drain()
            await asyncio.sleep(PING_SECONDS)
        writer.write(frame(challenge := challenge_for(greeting)))
        check_proof(await _receive(reader, SIGNATURE_BYTES), self._token, challenge)
        while True:
            request = self._decoder.decode(await _receive(reader, MAX_BYTES))
            answer = await self._serve(request, reader)
            writer.write(frame(msgspec.msgpack.encode(answer)))
            await writer.drain()

    async def _serve(self, request: Request, reader: asyncio.StreamReader) -> Value:
        self._note_use(request.key, reader)
        if isinstance(request, Await):
            await self._until_written(request, reader)
        return Value(self._answer(request))

    def _note_use(self, key: str, reader: asyncio.StreamReader) -> None:
        prefix = key.partition("/")[0]
        if not prefix.isdigit():
            return
        if prefix not in self._generations:
            self._delete_unused_generations()
            self._generations[prefix] = _Generation()
        self._generations[prefix].keys.add(key)
        self._generations[prefix].clients.add(reader)

    def _delete_unused_generations(self) -> None:
        for prefix in [prefix for prefix, used in self._generations.items() if not used.is_in_use]:
            for key in self._generations.pop(prefix).keys:
                self._values.pop(key, None)
                self._written.pop(key, None)

    async def _until_written(self, request: Await, reader: asyncio.StreamReader) -> None:
        """Wait until a key exists. Raises ConnectionError if the client or source is gone first."""
        if request.key in self._values:
            return
        arrival = self._fetch(request) if request.source else self._written[request.key].wait()
        # A waiting client sends nothing, so this read returns only if the client disconnects.
        async with running(arrival, reader.read(1)) as (written, hung_up):
            await asyncio.wait([written, hung_up], return_when=asyncio.FIRST_COMPLETED)
            if not written.done():
                raise ConnectionError("the client disconnected")
            written.result()

    async def _fetch(self, request: Await) -> None:
        async with self._fetching.setdefault(request.key, asyncio.Lock()):
            if request.key not in self._values:
                answer = await self._ask_peer(request.source, Await(request.key))
                self._write(request.key, msgspec.msgpack.decode(answer, type=Value).value)

    def _answer(self, request: Request) -> bytes:
        match request:
            case Put(key, value):
                self._write(key, value)
                return b""
            case Add(key, amount):
                self._write(key, str(int(self._values.get(key, b"0")) + amount).encode())
                return self._values[key]
            case Await(key):
                return self._values[key]
            case Has(key):
                return b"1" if key in self._values else b""

    def _write(self, key: str, value: bytes) -> None:
        self._values[key] = value
        if (waiting := self._written.pop(key, None)) is not None:
            waiting.set()


async def _receive(reader: asyncio.StreamReader, most_bytes: int) -> bytes:
    (size,) = HEADER.unpack(await reader.readexactly(HEADER.size))
    if size > most_bytes:
        raise ValueError(f"it has {size:,} bytes, but the limit is {most_bytes:,}")
    return await reader.readexactly(size)
