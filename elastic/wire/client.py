"""The other end of `elastic.wire.server`, for threads that wait for their answers."""

from __future__ import annotations

import socket

import msgspec

from everstep.elastic.wire.server import HEADER, frame

MOST_ANSWER_BYTES = 32 << 20
"""No agent sends more at once; another program may listen at its port by now."""


class MessageConnection:
    """A connection to the server at `address` (host:port) of the job that has the `token`. It takes
    one request at a time.

    Every method raises OSError: ConnectionError if the server is gone or refuses, and TimeoutError
    if it is silent for `timeout_seconds`.
    """

    def __init__(self, address: str, token: str, timeout_seconds: float) -> None:
        host, _, port = address.rpartition(":")
        self._socket = socket.create_connection((host, int(port)), timeout_seconds)
        try:
            self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self._socket.sendall(frame(token.encode()))
        except OSError:
            self._socket.close()
            raise

    def ask(self, request: msgspec.Struct) -> bytearray:
        """The answer to a request, encoded."""
        self._socket.sendall(frame(msgspec.msgpack.encode(request)))
        (size,) = HEADER.unpack(self._receive(HEADER.size))
        if size > MOST_ANSWER_BYTES:
            raise ConnectionError(f"no agent answers there: {size:,} bytes are announced")
        return self._receive(size)

    def set_timeout(self, seconds: float) -> None:
        """How long the server may be silent from now on."""
        self._socket.settimeout(seconds)

    def abort(self) -> None:
        """End a pending request with an error. May be called from any thread."""
        try:
            self._socket.shutdown(socket.SHUT_RDWR)
        except OSError:
            # It was closed already, by us or by the server.
            return

    def close(self) -> None:
        """Close the connection."""
        self._socket.close()

    def _receive(self, size: int) -> bytearray:
        data = bytearray(size)
        view = memoryview(data)
        while view:
            count = self._socket.recv_into(view)
            if not count:
                raise ConnectionError("the agent closed the connection")
            view = view[count:]
        return data
