"""Frees a rank whose training thread is blocked in a launch with the GIL, so that it can abort.

Behind a collective that waits for a dead peer, CUDA's queue of about 1,000 launches fills up, and
the next launch blocks. Inductor's kernels, flash-attn and other extensions hold the GIL there, so
no thread of Python can abort anything. If a rank falls silent while it should leave its step, its
worker therefore has a `Tripwire` revoke all of its communicators, which ends their kernels.

That needs NCCL 2.28. Before nccl2, torch does not tell the communicators of unbatched messages
between pipeline stages, so a rank that is blocked behind one of those gets a new process.
"""

from __future__ import annotations

import ctypes
import threading
from functools import cache

from everstep.elastic.linux.tripwire import Tripwire, libc
from everstep.trainer.base.interruption import REVOKED
from everstep.trainer.features.in_place.communicators import backends
from everstep.trainer.features.in_place.communicators.communicator import WHOLE, Communicator

_tripwire = cache(Tripwire)


class Revocation:
    """The communicators of one plan that the worker may revoke. Any thread may call the methods."""

    def __init__(self) -> None:
        self._handles: dict[Communicator, int] = {}
        self._lock = threading.Lock()

    def add(self, communicator: Communicator) -> None:
        """Include a communicator that has just launched an operation, and so has connected."""
        if communicator in self._handles or WHOLE not in communicator.channels:
            return
        with self._lock:
            handle = self._handles[communicator] = backends.handle_of(communicator.backend)
            if handle:
                self._update()

    def remove(self, *communicators: Communicator) -> None:
        """Leave communicators out before they are freed. This waits for a revocation under way."""
        with self._lock:
            if any(map(self._handles.get, communicators)):
                self._handles.update(dict.fromkeys(communicators, 0))
                self._update()

    def _update(self) -> None:
        if (nccl := backends.revoking_nccl()) is None:
            return
        # A rank must distrust its results before any kernel is cut short (`soundness`).
        distrust = libc.memset, ctypes.addressof(REVOKED), 1, 1
        # Each revocation waits for its kernels, which may be queued behind those of another.
        revocations = [(nccl.ncclCommRevoke, it, 0) for it in self._handles.values() if it]
        calls = distrust, (nccl.ncclGroupStart,), *revocations, (nccl.ncclGroupEnd,)
        _tripwire().set_calls(calls if revocations else ())
