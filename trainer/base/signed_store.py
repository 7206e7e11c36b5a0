"""everstep's keys in torch's TCPStore, which anyone who reaches its port can list and write.

Each value is signed for its key and generation, so it cannot be forged, moved or replayed. The name
of each key is a signature too, so nobody else can write a key before the job has used it. Changing
or deleting a key that is in use only makes the ranks restart.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from datetime import timedelta
from typing import Any, Final

import torch.distributed as dist

from everstep.elastic.wire.frames import HEADER, frame
from everstep.elastic.wire.signatures import SIGNATURE_BYTES, Signer
from everstep.trainer.base.interruption import Interruption, in_background
from everstep.trainer.base.variables import FOREVER

CONNECT_TIMEOUT: Final = timedelta(seconds=30)
"""The length of one attempt to connect, and so the time for which it outlives an interruption."""


class Tampered(dist.DistStoreError):
    """Raised when a key does not hold what the ranks wrote. It counts as a broken connection."""

    def __init__(self, name: str) -> None:
        super().__init__(
            f"A process without the job's token has changed {name!r} in the job's TCPStore. "
            "Close the job's ports to other hosts with a firewall."
        )


class SignedStore:
    """A connection to the TCPStore of one `generation`, for holders of the job's `token`."""

    def __init__(self, store: dist.Store, token: str, generation: int) -> None:
        # torch's annotations lack `append`, and values that are bytes.
        self._store: Any = store
        self._token = token
        self._generation = generation
        self._names = Signer(token, f"keys of generation {generation}")

    @classmethod
    def connect(
        cls, address: str, token: str, generation: int, interruption: Interruption
    ) -> SignedStore:
        """Connect to the TCPStore at host:port. Raises Interrupted, as it may be gone for good."""
        host, _, port = address.rpartition(":")

        def attempt() -> dist.TCPStore | None:
            with suppress(dist.DistError):
                return dist.TCPStore(host, int(port), None, False, CONNECT_TIMEOUT)
            return None

        while (store := interruption.result(in_background(attempt, "store-connect"))) is None:
            interruption.wait(seconds=1.0)
        store.set_timeout(FOREVER)
        return cls(store, token, generation)

    def set(self, name: str, value: bytes) -> None:
        """Write a value. The ranks must not reuse a name, as its older value would stay valid."""
        self._store.set(self._key(name), self._signed(name, value))

    def append(self, name: str, value: bytes) -> None:
        """Add a value to those that `get_all` returns."""
        self._store.append(self._key(name), self._signed(name, value))

    def get(self, name: str) -> bytes:
        """Wait for the value that a rank sets, and return it. Raises Tampered."""
        return self.get_all(name)[0]

    def get_all(self, name: str) -> list[bytes]:
        """Wait for a first value, and return all that were appended. Raises Tampered.

        Each value is authentic, but the caller must check that none is missing or repeated.
        """
        data = self._store.get(self._key(name))
        signer = self._signer(name)
        end = 0
        values: list[bytes] = []
        while end < len(data) or not values:
            start = end + HEADER.size
            end = start + int.from_bytes(data[end:start])
            value = data[start + SIGNATURE_BYTES : end]
            if not signer.has_signed(value, data[start : start + SIGNATURE_BYTES]):
                raise Tampered(name)
            values.append(value)
        return values

    def count(self, name: str) -> int:
        """Add 1 to a counter, and return it. It has no signature, so it is only a hint."""
        return int(self._store.add(self._key(name), 1))

    def delete(self, names: Iterable[str]) -> None:
        """Delete values and counters."""
        for name in names:
            self._store.delete_key(self._key(name))

    def for_torch(self, name: str) -> dist.Store:
        """Return a store on which to build a process group. torch does not sign its keys."""
        return dist.PrefixStore(self._key(name), self._store)

    def _key(self, name: str) -> str:
        return f"everstep/{self._names.sign(name.encode()).hex()}"

    def _signer(self, name: str) -> Signer:
        return Signer(self._token, f"value of generation {self._generation}: {name}")

    def _signed(self, name: str, value: bytes) -> bytes:
        return frame(self._signer(name).sign(value) + value)
