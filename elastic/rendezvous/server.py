"""The store through which the workers of a generation exchange addresses of their communicators.

Each agent serves one such store for the job; a plan names the one to use. It holds the keys that
torch's process groups write while they are built: small values under prefixes with the generation.
torch's own TCPStore does the same, but in a worker it would end with the worker, elsewhere it loads
torch into the process that serves it, and it looks up the names of its peers' addresses, which
takes seconds where no name server answers. This one is a dictionary behind a few message kinds.

A generation's keys are needed only while its workers build their groups, and they stay connected
for that long. So when a new generation begins, those without a connected client are deleted.

`elastic.wire.server` has the protocol, and whom it refuses.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from dataclasses import dataclass, field

import msgspec

from everstep.elastic.wire.server import MessageServer

MOST_BYTES = 16 << 20
"""Length of a request: gloo writes some bytes for each pair of ranks."""


class Put(msgspec.Struct, frozen=True, tag="Put"):
    """Write a value; answered by Value."""

    key: str
    value: bytes


class Add(msgspec.Struct, frozen=True, tag="Add"):
    """Add to a number (0 if absent), kept as decimal text; answered by Value with the sum."""

    key: str
    amount: int


class Await(msgspec.Struct, frozen=True, tag="Await"):
    """Answered by Value once the key exists."""

    key: str


class Has(msgspec.Struct, frozen=True, tag="Has"):
    """Answered by Value: ``1`` if the key exists, else empty."""

    key: str


class Value(msgspec.Struct, frozen=True, tag="Value"):
    """The answer to every request."""

    value: bytes


Request = Put | Add | Await | Has


@dataclass(slots=True)
class _Generation:
    """The keys under one generation's prefix, and the connections that have used them."""

    keys: set[str] = field(default_factory=set)
    clients: set[asyncio.StreamReader] = field(default_factory=set)

    @property
    def is_in_use(self) -> bool:
        return not all(each.at_eof() or each.exception() for each in self.clients)


class RendezvousServer(MessageServer[Request]):
    """The store of one agent, served by its event loop to processes that have the `token`."""

    def __init__(self, token: str) -> None:
        self._values: dict[str, bytes] = {}
        self._written: defaultdict[str, asyncio.Event] = defaultdict(asyncio.Event)
        self._generations: dict[str, _Generation] = {}
        super().__init__(token, Request, MOST_BYTES, self._serve)

    async def _serve(self, request: Request, reader: asyncio.StreamReader) -> Value:
        self._note_use(request.key, reader)
        if isinstance(request, Await):
            await self._until_written(request.key, reader)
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
        for prefix in [prefix for prefix, each in self._generations.items() if not each.is_in_use]:
            for key in self._generations.pop(prefix).keys:
                self._values.pop(key, None)
                self._written.pop(key, None)

    async def _until_written(self, key: str, reader: asyncio.StreamReader) -> None:
        """Return once `key` exists. Raises ConnectionError when the client is gone before that."""
        if key in self._values:
            return
        written = asyncio.create_task(self._written[key].wait())
        # A client that waits for an answer sends nothing, so a read returns only if it hangs up.
        hung_up = asyncio.create_task(reader.read(1))
        try:
            await asyncio.wait([written, hung_up], return_when=asyncio.FIRST_COMPLETED)
            if not written.done():
                raise ConnectionError("the client hung up")
        finally:
            written.cancel()
            hung_up.cancel()
            await asyncio.gather(written, hung_up, return_exceptions=True)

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
