"""Takes a rank's snapshots, beside its next step.

The training thread only launches the copies of the few tensors that the next forward pass changes.
One background thread copies the optimizer's state into the agent's shared memory, on a CUDA stream
of its own. The next update waits for that on the GPU, where it is normally long done. Another
thread checks the weights and hands the share to the agent, which copies it to the buddy node.
"""

from __future__ import annotations

import io
import mmap
from collections.abc import Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any, Protocol

import msgspec
import torch
from torch import Tensor

from everstep.elastic.protocol.messages import StepDone
from everstep.trainer.megatron_loop.host_copies import HostCopies, wait_for
from everstep.trainer.megatron_loop.regions import WEIGHT, Entry, Index, Region, lay_out, view_of


class WeightsNotFinite(FloatingPointError):
    """The update of `step` left a weight that is infinite or NaN."""

    def __init__(self, step: int, parameter: str) -> None:
        super().__init__(
            f"the update of step {step} left {parameter} with values that are not finite"
        )
        self.step = step


class Described(Protocol):
    """The large part of the state: `adapter.optimizer_state.OptimizerState`."""

    def addresses(self) -> list[int]:
        """Changes whenever `regions` does."""

    def regions(self) -> list[Region]:
        """This rank's share."""


class Memory(Protocol):
    """The agent's memory: `elastic.snapshots.client.SnapshotWriter`."""

    def memory(self, slot: int, size: int) -> mmap.mmap:
        """The bytes of a slot."""

    def seal(self, slot: int, step: int, index: bytes) -> None:
        """Returns when the share is on two nodes."""

    def release(self, committed: int) -> None:
        """Older snapshots are not needed any more."""


@dataclass(frozen=True, slots=True)
class Small:
    """The rest of a snapshot; see `regions.Index`. `tensors` are the live ones."""

    position: str
    tensors: dict[str, Tensor]
    values: dict[str, Any]
    unreported: Sequence[Future[StepDone]]
    owes_checkpoint: bool


@dataclass(frozen=True, slots=True)
class _Slot:
    """Pinned memory, with a view for each region."""

    mapped: mmap.mmap
    whole: Tensor
    views: list[Tensor]


class Snapshots:
    """The snapshots of this rank. Only the training thread calls the methods."""

    def __init__(self, state: Described, memory: Memory) -> None:
        self._state, self._memory = state, memory
        self._stream, self._small_stream = torch.cuda.Stream(), torch.cuda.Stream()
        on_this_gpu = (torch.cuda.set_device, (torch.cuda.current_device(),))
        self._copier = ThreadPoolExecutor(1, "snapshot-copy", *on_this_gpu)
        self._sender = ThreadPoolExecutor(1, "snapshot-send", *on_this_gpu)
        self._launched: Future[torch.cuda.Event] | None = None
        self._arrived: Future[Any] | None = None
        self._sent: dict[int, Future[None]] = {}
        # Only the copier changes these.
        self._addresses: list[int] = []
        self._sources: list[Tensor] = []
        self._entries: list[Entry] = []
        self._encoded, self._size = b"", 0
        self._slots: dict[int, _Slot] = {}

    def take(self, step: int, slot: int, small: Small) -> None:
        """Begin a snapshot of the state as it is now."""
        copies = HostCopies(small.tensors, self._small_stream)
        updated = torch.cuda.current_stream().record_event()
        launched = self._launched = self._copier.submit(self._launch, slot, updated)
        self._arrived = self._copier.submit(self._await_copies, slot, launched, copies)
        self._sent[step] = self._sender.submit(self._send, step, slot, small, self._arrived)

    def before_update(self) -> None:
        """Make the kernels that are launched from now on wait for the copy."""
        if self._launched is not None:
            torch.cuda.current_stream().wait_event(self._launched.result())
            self._launched = None

    def wait_for_gpu(self) -> None:
        """Wait until the background threads leave the GPU alone."""
        if self._arrived is not None:
            self._arrived.result()

    def is_complete(self, step: int) -> bool:
        """Whether this rank's share of a snapshot is on two nodes. Raises if it never will be."""
        return self._sent[step].done() and self._sent[step].result() is None

    def wait(self) -> None:
        """Wait until all are."""
        for each in self._sent.values():
            each.result()

    def release(self, committed: int) -> None:
        """The snapshot of this step is committed."""
        self._sent = {step: each for step, each in self._sent.items() if step > committed}
        # If the agent or its buddy is gone, the next snapshot finds out.
        self._sender.submit(self._memory.release, committed)

    def _launch(self, number: int, updated: torch.cuda.Event) -> torch.cuda.Event:
        if (addresses := self._state.addresses()) != self._addresses or not self._size:
            # The optimizer makes its state in the first update that is not skipped.
            regions = self._state.regions()
            self._addresses, self._sources = addresses, [each.values for each in regions]
            self._entries, self._size = lay_out(regions)
            self._encoded = msgspec.msgpack.encode(self._entries)
            self._unpin()
        slot = self._slot(number)
        with torch.cuda.stream(self._stream), torch.no_grad():
            self._stream.wait_event(updated)
            if self._sources:
                torch._foreach_copy_(slot.views, self._sources, non_blocking=True)
            event: torch.cuda.Event = self._stream.record_event()
        return event

    def _slot(self, number: int) -> _Slot:
        mapped = self._memory.memory(number, self._size)
        if number not in self._slots:
            whole = torch.frombuffer(mapped, dtype=torch.uint8)
            pin = torch.cuda.cudart().cudaHostRegister
            torch.cuda.check_error(pin(whole.data_ptr(), whole.nbytes, 0))
            self._slots[number] = _Slot(mapped, whole, [view_of(e, whole) for e in self._entries])
        return self._slots[number]

    def _unpin(self) -> None:
        while self._slots:
            _, slot = self._slots.popitem()
            torch.cuda.check_error(torch.cuda.cudart().cudaHostUnregister(slot.whole.data_ptr()))

    def _await_copies(
        self, number: int, launched: Future[torch.cuda.Event], copies: HostCopies
    ) -> tuple[list[tuple[Entry, Tensor]], bytes, dict[str, Tensor]]:
        wait_for(launched.result())
        placed = list(zip(self._entries, self._slots[number].views, strict=True))
        return placed, self._encoded, copies.result()

    def _send(self, step: int, slot: int, small: Small, arrived: Future[Any]) -> None:
        placed, entries, tensors = arrived.result()
        for entry, view in placed:
            # A sum is finite only if all terms are, and needs no memory.
            is_weight = entry.kind == WEIGHT and view.is_floating_point() and view.itemsize > 1
            if is_weight and not view.sum(dtype=torch.float32).isfinite():
                raise WeightsNotFinite(step, entry.parameter)
        values = io.BytesIO()
        torch.save((small.values, tensors), values)
        unreported = tuple(each.result() for each in small.unreported)
        index = Index(
            small.position,
            msgspec.Raw(entries),
            values.getvalue(),
            unreported,
            small.owes_checkpoint,
        )
        self._memory.seal(slot, step, msgspec.msgpack.encode(index))
