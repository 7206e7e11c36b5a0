"""The blocking client for an agent's rendezvous store."""

from __future__ import annotations

import socket

import msgspec

from everstep.elastic.wire.frames import HEADER, frame
from everstep.elastic.wire.signatures import CHALLENGE_BYTES, HELLO, proof_of

MAX_ANSWER_BYTES = 32 << 20
"""The maximum size of an agent's response. A larger size means that another program has taken over
the port."""


class MessageConnection:
    """A connection to a job's message server, which carries one request at a time.

    `address` is host:port, and `token` is the job's token. Every method can raise OSError. The
    error is ConnectionError if the server is gone or rejects the client, and TimeoutError if the
    server is silent for `timeout_seconds`.
    """

    def __init__(self, address: str, token: str, timeout_seconds: float) -> None:
        host, _, port = address.rpartition(":")
        self._token = token
        self._owes_proof = True
        self._socket = socket.create_connection((host, int(port)), timeout_seconds)
        try:
            self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self._socket.sendall(frame(HELLO))
        except OSError:
            self._socket.close()
            raise

    def ask(self, request: msgspec.Struct) -> bytearray:
        """Send a request, and return the encoded response."""
        try:
            # The constructor does not wait for the challenge, since nobody could abort that.
            if self._owes_proof:
                challenge = bytes(self._receive_frame(CHALLENGE_BYTES))
                self._socket.sendall(frame(proof_of(self._token, challenge)))
                self._owes_proof = False
            self._socket.sendall(frame(msgspec.msgpack.encode(request)))
            return self._receive_frame(MAX_ANSWER_BYTES)
        except (EOFError, ConnectionResetError, BrokenPipeError):
            # The error depends only on how far the request had got when the agent closed its end.
            raise ConnectionError("the agent closed the connection") from None

    def set_timeout(self, seconds: float) -> None:
        """Set how long future requests wait for a silent server."""
        self._socket.settimeout(seconds)

    def abort(self) -> None:
        """Make a pending request fail. Any thread may call this method."""
        try:
            self._socket.shutdown(socket.SHUT_RDWR)
        except OSError:
            # One of the two sides has already closed the connection.
            return

    def close(self) -> None:
        """Close the connection."""
        self._socket.close()

    def _receive_frame(self, most_bytes: int) -> bytearray:
        (size,) = HEADER.unpack(self._receive(HEADER.size))
        if size > most_bytes:
            raise ConnectionError(
                f"the peer is not an everstep agent: it announced a response of {size:,} bytes"
            )
        return self._receive(size)

    def _receive(self, size: int) -> bytearray:
        data = bytearray(size)
        view = memoryview(data)
        while view:
            count = self._socket.recv_into(view)
            if not count:
                raise EOFError
            view = view[count:]
        return data
