"""torch's interface to the rendezvous store: one connection of a worker to an agent's server."""

from __future__ import annotations

import threading
from datetime import timedelta

import msgspec
import torch.distributed as dist

from everstep.elastic.rendezvous.server import Add, Await, Has, Put, Request, Value
from everstep.elastic.wire.client import MessageConnection


class RendezvousStore(dist.Store):
    """A torch store for building process groups.

    A wait for a key ends with DistNetworkError when the timeout passes, the server goes away, or
    another thread calls `abort`. `token` is that of the job, and empty without an agent.
    """

    def __init__(self, address: str, timeout_seconds: float, token: str = "") -> None:
        super().__init__()
        self._address = address
        # Threads of torch's own may ask, too, and an answer has no name.
        self._asking = threading.Lock()
        self._decoder = msgspec.msgpack.Decoder(Value)
        try:
            self._connection = MessageConnection(address, token, timeout_seconds)
        except OSError as error:
            raise dist.DistNetworkError(f"no rendezvous store at {address}: {error}") from error

    def set(self, key: str, value: str | bytes) -> None:
        """Write a value."""
        self._ask(Put(key, value.encode() if isinstance(value, str) else bytes(value)))

    def get(self, key: str) -> bytes:
        """Value of `key`, waiting until it exists."""
        return self._ask(Await(key))

    def add(self, key: str, amount: int) -> int:
        """Add to a number; returns the sum."""
        return int(self._ask(Add(key, amount)))

    def check(self, keys: list[str]) -> bool:
        """Whether all keys exist."""
        return all(self._ask(Has(key)) for key in keys)

    def wait(self, keys: list[str], timeout: timedelta | None = None) -> None:
        """Wait until all keys exist."""
        for key in keys:
            self._ask(Await(key))

    def set_timeout(self, timeout: timedelta) -> None:
        """How long a request may take from now on."""
        self._connection.set_timeout(timeout.total_seconds())

    def abort(self) -> None:
        """End a pending request with an error. May be called from any thread."""
        self._connection.abort()

    def close(self) -> None:
        """Close the connection."""
        self._connection.close()

    def _ask(self, request: Request) -> bytes:
        try:
            with self._asking:
                return self._decoder.decode(self._connection.ask(request)).value
        except OSError as error:
            raise dist.DistNetworkError(
                f"rendezvous store {self._address}: {type(request).__name__} {request.key}: {error}"
            ) from error
