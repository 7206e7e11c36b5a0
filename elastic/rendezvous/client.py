"""A `torch.distributed.Store` that connects a worker to an agent's rendezvous server."""

from __future__ import annotations

import threading
from datetime import timedelta

import msgspec
import torch.distributed as dist

from everstep.elastic.rendezvous.server import Add, Await, Has, Put, Request, Value
from everstep.elastic.wire.client import MessageConnection


class RendezvousStore(dist.Store):
    """A torch store for building process groups.

    Waiting for a key raises DistNetworkError if the timeout passes, the server goes away, or
    another thread calls `abort`. `token` is the job's token, or empty if there is no agent.
    """

    def __init__(self, address: str, timeout_seconds: float, token: str = "") -> None:
        super().__init__()
        self._address = address
        # torch's own threads may send requests too, and responses carry no request ID.
        self._asking = threading.Lock()
        self._decoder = msgspec.msgpack.Decoder(Value)
        try:
            self._connection = MessageConnection(address, token, timeout_seconds)
        except OSError as error:
            raise dist.DistNetworkError(
                f"Cannot connect to the rendezvous store at {address}: {error}"
            ) from error

    def set(self, key: str, value: str | bytes) -> None:
        """Write a value."""
        self._ask(Put(key, value.encode() if isinstance(value, str) else bytes(value)))

    def get(self, key: str) -> bytes:
        """Wait until `key` exists, and return its value."""
        return self._ask(Await(key))

    def add(self, key: str, amount: int) -> int:
        """Add `amount` to the counter at `key`, and return the new value."""
        return int(self._ask(Add(key, amount)))

    def check(self, keys: list[str]) -> bool:
        """Return whether all keys exist."""
        return all(self._ask(Has(key)) for key in keys)

    def wait(self, keys: list[str], timeout: timedelta | None = None) -> None:
        """Wait until all keys exist."""
        for key in keys:
            self._ask(Await(key))

    def set_timeout(self, timeout: timedelta) -> None:
        """Set the timeout of future requests."""
        self._connection.set_timeout(timeout.total_seconds())

    def abort(self) -> None:
        """Make a pending request fail. Any thread may call this method."""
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
                f"The request {type(request).__name__} {request.key} to the rendezvous store at "
                f"{self._address} failed: {error}"
            ) from error
