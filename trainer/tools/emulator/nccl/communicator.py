"""One communicator of NCCL: its connections, its stream, and the thread that runs its kernels."""

from __future__ import annotations

import os
import queue
import threading
import time
import traceback
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor
from torch.cuda import Stream
from torch.distributed import DistBackendError, Store

from everstep.trainer.tools.emulator import hardware, memory, start_costs
from everstep.trainer.tools.emulator.library import Hold, library
from everstep.trainer.tools.emulator.nccl.links import Interrupted, Links, Message, Mismatch
from everstep.trainer.tools.emulator.nccl.operations import Operation
from everstep.trainer.tools.emulator.nccl.words import (
    ABORTED,
    OUT_OF_MEMORY,
    REFUSED,
    TIMED_OUT,
    UNREACHABLE,
)
from everstep.trainer.tools.emulator.reports import report

LINK_BYTES = 4 << 20
"""What a new connection needs of the memory that torch's cache has not reserved."""
CONTAINED = b"Invalid access of peer GPU memory over nvlink or a hardware error"
NVLS_OPERATIONS = ("all_reduce", "all_gather", "reduce_scatter")

_changed = threading.Condition()
_busy: set[Communicator] = set()
"""The communicators of this process whose kernel has started and not ended."""


class Work:
    """An operation that was launched. `wait` makes the current stream wait, and not the host."""

    def __init__(
        self, stream: Stream, *, outputs: Sequence[Tensor] = (), blocks_host: bool = False
    ) -> None:
        # As in torch, outputs live as long as their Work. Transformer Engine relies on it.
        self._outputs = outputs
        self._device = stream.device
        self._end = stream.record_event()
        self._blocks_host = blocks_host

    def wait(self, timeout: object = None) -> bool:
        torch.cuda.current_stream(self._device).wait_event(self._end)
        if self._blocks_host:
            torch.cuda.current_stream(self._device).synchronize()
        return True

    def is_completed(self) -> bool:
        """Whether it has ended, with a result or by an abort."""
        return bool(self._end.query())


class Communicator:
    """It connects through `store`, to the other ranks of its `size`, in its first `launch`."""

    def __init__(self, store: Store, rank: int, size: int, *, blocking: bool) -> None:
        self.rank = rank
        self._size = size
        self._store = store
        self._blocking = blocking
        self._links = Links(rank, size)
        self._stream: Stream | None = None
        self._thread: threading.Thread | None = None
        self._kernels: queue.SimpleQueue[tuple[Any, ...] | None] = queue.SimpleQueue()
        self._launching = threading.RLock()
        self._aborted = threading.Event()
        self.has_failed = False

    def launch(
        self,
        operations: Sequence[Operation],
        *,
        asynchronous: bool = True,
        on_launch: Callable[[], None] = lambda: None,
        on_end: Callable[[], None] = lambda: None,
    ) -> Stream:
        """Launch `operations` as one kernel, and return the stream that it is on.

        The host waits only for connections that the operations are the first to use.
        """
        reads = [tensor for each in operations for tensor in each.reads]
        writes = [tensor for each in operations for tensor in each.writes]
        devices = {each.device for each in (*reads, *writes)}
        sends = [message for each in operations for message in each.sends]
        receives = [message for each in operations for message in each.receives]
        with self._launching:
            if self._aborted.is_set():
                raise DistBackendError(ABORTED)
            self._stream = self._stream or torch.cuda.Stream(next(iter(devices)))
            if devices != {self._stream.device}:
                raise ValueError(f"A group on {self._stream.device} got tensors on {devices}")
            hardware.check_alive(self._stream.device_index)
            self._connect(self._stream.device_index, sends, receives)
            stream = torch.cuda.current_stream(self._stream.device)
            if asynchronous:
                self._stream.wait_stream(stream)
                stream = self._stream
            hold = Hold(stream, f"NCCL's {operations[0].name}", reads, writes)
            # The hold keeps the bytes alive. The tensors are freed when their users let go of them.
            operations = [replace(each, reads=[], writes=[]) for each in operations]
            on_launch()
            self._kernels.put((hold, on_end, operations, sends, receives))
        return stream

    def interrupt(self) -> None:
        """End all kernels without a result, and a connection that is being made."""
        with _changed:
            if self._aborted.is_set():
                return
            self._aborted.set()
            if not self._blocking or self._thread:
                self._links.interrupt()

    def close(self) -> None:
        """Let the launched kernels end, and then close the connections. Later launches raise."""
        with self._launching:
            self._kernels.put(None)
            if not self._thread:
                self.interrupt()
                self._links.close()

    def join(self) -> None:
        if self._thread:
            self._thread.join()

    def _connect(self, device: int, sends: Sequence[Message], receives: Sequence[Message]) -> None:
        outgoing, incoming = self._links.missing(sends, receives)
        if self._thread and not (outgoing or incoming):
            return
        if memory.free() < LINK_BYTES:
            raise DistBackendError(OUT_OF_MEMORY)
        seconds = float(os.environ.get("TORCH_NCCL_NONBLOCKING_TIMEOUT", 1800))
        deadline = None if self._blocking else time.monotonic() + seconds
        try:
            if not self._thread:
                self._links.meet(self._store, device, deadline)
                start_costs.charge_communicator(self._links.name, self._size, self._aborted)
                self._thread = threading.Thread(target=self._run, name="NCCL", daemon=True)
                self._thread.start()
            self._links.connect(outgoing, incoming, deadline)
        except Interrupted:
            raise DistBackendError(ABORTED) from None
        except (ConnectionError, TimeoutError) as error:
            text = TIMED_OUT if isinstance(error, TimeoutError) else REFUSED
            # In a connected group, NCCL keeps trying to reach a peer that refuses.
            if self._thread and deadline:
                is_aborted = self._aborted.wait(deadline - time.monotonic())
                text = ABORTED if is_aborted else TIMED_OUT
            self.interrupt()
            raise DistBackendError(text) from None
        if self._links.symptom(receives) == "error":
            raise DistBackendError(UNREACHABLE)

    def _run(self) -> None:
        while kernel := self._kernels.get():
            hold, on_end, *work = kernel
            hold.await_turn()
            _set_busy(self, True)
            self._run_kernel(*work)
            on_end()
            _set_busy(self, False)
            hold.release()
        self.interrupt()
        self._links.close()

    def _run_kernel(
        self, operations: Sequence[Operation], sends: Sequence[Message], receives: Sequence[Message]
    ) -> None:
        if self._aborted.is_set():
            return
        if symptom := self._links.symptom(receives):
            self.has_failed = symptom == "error"
            self._aborted.wait()
            return
        try:
            buffers = iter(self._links.exchange(sends, receives))
            for each in operations:
                each.deliver([next(buffers) for _ in each.receives])
            return
        except Mismatch as error:
            report("MISMATCH", str(error))
        except ConnectionError:
            if operations[0].name in NVLS_OPERATIONS and self._links.fault_in_nvls():
                library.ruin_context(CONTAINED)
                return
            # Only a network tells NCCL that a peer is gone, and NVLink does not.
            self.has_failed = os.environ.get("NCCL_P2P_DISABLE") == "1"
        except Interrupted:
            pass
        except Exception:
            traceback.print_exc()
            os.abort()
        # Any other kernel cannot fail. It waits for its peer until it is aborted.
        self._aborted.wait()


def wait_until_idle(seconds: float) -> bool:
    """Whether a moment comes, within `seconds`, at which no communicator has a kernel running."""
    with _changed:
        return _changed.wait_for(lambda: not _busy, seconds)


def _set_busy(communicator: Communicator, is_busy: bool) -> None:
    with _changed:
        (_busy.add if is_busy else _busy.discard)(communicator)
        _changed.notify_all()
