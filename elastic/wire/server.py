"""Requests over TCP that only processes of the same job may make.

Theory of operation. A job has a token, which its processes read from the store
(`elastic.agent.job_token`). A client sends it first, and then requests, each of which gets one
answer. Requests and answers are msgpack, and every message is framed by its length as four
big-endian bytes.

A client is refused, which ends its connection and is counted, if its token is another one, as that
of another job is whose agent had the port before; if a message is longer than allowed, of which
then nothing is read; and if it is none that this server answers. Nobody who sends nothing is
refused: leaders keep such connections to learn when an agent ends.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
import struct
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, Generic, TypeVar

import msgspec

HEADER = struct.Struct(">I")
MOST_TOKEN_BYTES = 64

Request = TypeVar("Request")
_log = logging.getLogger(__name__)


class MessageServer(Generic[Request]):
    """Answers requests of the type `kind`, up to `most_bytes` long, with what `answer` returns, to
    clients that have the `token`.

    `answer` also gets the connection's reader, which tells when the client hangs up, and may raise
    ValueError to refuse. `refused` counts the refused clients.
    """

    def __init__(
        self,
        token: str,
        kind: Any,
        most_bytes: int,
        answer: Callable[[Request, asyncio.StreamReader], Awaitable[msgspec.Struct]],
    ) -> None:
        self.refused = 0
        self._decoder: msgspec.msgpack.Decoder[Request] = msgspec.msgpack.Decoder(kind)
        self._most_bytes = most_bytes
        self._respond = answer
        self._token = token.encode()
        self._connections: dict[asyncio.Task[None], asyncio.StreamWriter] = {}
        self._server: asyncio.Server | None = None

    async def start(self, host: str) -> str:
        """Listen on a free port of `host`; returns host:port."""
        self._server = await asyncio.start_server(self._serve_client, host, 0)
        port = self._server.sockets[0].getsockname()[1]
        return f"{host}:{port}"

    async def close(self) -> None:
        """Stop listening, and end every connection."""
        if self._server is not None:
            self._server.close()
        for writer in self._connections.values():
            writer.transport.abort()
        for task in self._connections:
            task.cancel()
        await asyncio.gather(*self._connections, return_exceptions=True)

    async def _serve_client(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        task = asyncio.current_task()
        assert task is not None
        self._connections[task] = writer
        try:
            # A worker that dies or severs its connection causes the first two; asyncio would log
            # the end of a task that `close` cancels.
            with suppress(asyncio.IncompleteReadError, ConnectionError, asyncio.CancelledError):
                await self._converse(reader, writer)
        except (msgspec.DecodeError, ValueError) as error:
            self.refused += 1
            if self.refused == 1:
                peer = writer.get_extra_info("peername")
                _log.warning("refused a message from %s, and will count others: %s", peer, error)
        finally:
            del self._connections[task]
            writer.close()

    async def _converse(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        token = await _receive(reader, MOST_TOKEN_BYTES)
        if not secrets.compare_digest(token, self._token):
            raise ValueError("it does not begin with the token of this job")
        while True:
            request = self._decoder.decode(await _receive(reader, self._most_bytes))
            answer = await self._respond(request, reader)
            writer.write(frame(msgspec.msgpack.encode(answer)))
            await writer.drain()


def frame(message: bytes) -> bytes:
    """A message with its length before it, as it is sent."""
    return HEADER.pack(len(message)) + message


async def _receive(reader: asyncio.StreamReader, most_bytes: int) -> bytes:
    (size,) = HEADER.unpack(await reader.readexactly(HEADER.size))
    if size > most_bytes:
        raise ValueError(f"it has {size:,} bytes, and may have {most_bytes:,}")
    return await reader.readexactly(size)
