"""Takes a rank's snapshots, beside its next step.

The training thread only launches the copies of the few tensors that the next forward pass changes.
One background thread copies the optimizer's state into the agent's shared memory, on a CUDA stream
of its own. The next update waits for that on the GPU, where it is normally long done. Another
thread checks the weights and hands the share to the agent, which copies it to the buddy node.

If the state has something that a snapshot cannot hold, the ranks agree to turn snapshots off. A
step then counts as committed once all ranks have done it, and a recovery loads a checkpoint.
"""

from __future__ import annotations

import io
import math
import mmap
import threading
from collections.abc import Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Protocol

import msgspec
import torch
from torch import Tensor

from everstep.elastic.protocol.messages import StepDone
from everstep.trainer.megatron_loop.host_copies import HostCopies, current_stream, wait_for
from everstep.trainer.megatron_loop.snapshot_layout import (
    WEIGHT,
    Entry,
    Index,
    Region,
    in_pieces,
    lay_out,
    view_of,
)
from everstep.trainer.megatron_loop.state_entries import StateUnsupported

PIECE_SECONDS = 0.001
"""How often the copier looks whether a piece has arrived."""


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
        """This rank's share. Like `addresses`, it raises StateUnsupported."""

    def weights(self) -> Iterator[tuple[str, Tensor]]:
        """The weights that this rank updates, each with the name of its parameter."""


class Memory(Protocol):
    """The agent's memory: `elastic.snapshots.client.SnapshotWriter`."""

    def memory(self, slot: int, size: int) -> mmap.mmap:
        """The bytes of a slot."""

    def finalize(self, slot: int, step: int, index: bytes) -> None:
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
    """Pinned memory, with a view for each region, and these in the pieces that are copied."""

    whole: Tensor
    views: list[Tensor]
    pieces: list[list[Tensor]]


class Snapshots:
    """The snapshots of this rank. Only the training thread calls the methods.

    `problem` is why this rank's state does not fit into a snapshot, once `is_complete` has found
    that. All ranks then set `are_on` to False.
    """

    def __init__(self, state: Described, memory: Memory, *, are_on: bool = True) -> None:
        self.are_on, self.problem = are_on, ""
        self._state, self._memory = state, memory
        self._stream, self._small_stream = torch.cuda.Stream(), torch.cuda.Stream()
        on_this_gpu = (torch.cuda.set_device, (torch.cuda.current_device(),))
        self._copier = ThreadPoolExecutor(1, "snapshot-copy", *on_this_gpu)
        self._sender = ThreadPoolExecutor(1, "snapshot-send", *on_this_gpu)
        self._launched: Future[torch.cuda.Event] | None = None
        self._arrived: Future[Any] | None = None
        self._sent: dict[int, Future[None]] = {}
        self._is_awaited = threading.Event()
        """Training waits for the copy, so it need not leave room for training any more."""
        self._was_read_back = False
        # Only the copier changes these.
        self._addresses: list[int] = []
        self._pieces: list[list[Tensor]] = []
        self._entries: list[Entry] = []
        self._encoded, self._size = b"", 0
        self._slots: dict[int, _Slot] = {}

    def take(self, step: int, slot: int, small: Small) -> None:
        """Begin a snapshot of the state as it is now."""
        copies = HostCopies(small.tensors, self._small_stream)
        updated = current_stream().record_event()
        self._is_awaited.clear()
        launched = self._launched = self._copier.submit(self._launch, slot, updated)
        self._arrived = self._copier.submit(self._await_copies, slot, launched, copies)
        self._sent[step] = self._sender.submit(self._send, step, slot, small, self._arrived)

    def check_weights(self, step: int) -> None:
        """Raise WeightsNotFinite now, and not beside the next step. This waits for the GPU."""
        weights = self._state.weights()
        sums = {name: _sum(each).cuda() for name, each in weights if _is_weight(WEIGHT, each)}
        totals = torch.stack([*sums.values()]).tolist() if sums else ()
        for name, total in zip(sums, totals, strict=True):
            if not math.isfinite(total):
                raise WeightsNotFinite(step, name)

    def before_update(self) -> None:
        """Make the kernels that are launched from now on wait for the copy."""
        if self._launched is not None:
            self._is_awaited.set()
            with suppress(StateUnsupported):
                current_stream().wait_event(self._launched.result())
            self._launched = None

    def wait_for_gpu(self) -> None:
        """Wait until the background threads leave the GPU alone."""
        self._is_awaited.set()
        if self._arrived is not None:
            with suppress(StateUnsupported):
                self._arrived.result()

    def is_complete(self, step: int) -> bool:
        """Whether this rank's share of a snapshot is on two nodes, or none is needed. Raises what
        has failed in the background."""
        if not self.are_on:
            return True
        try:
            return self._sent[step].done() and self._sent[step].result() is None
        except StateUnsupported as error:
            self.problem = str(error)
            return False

    def wait(self) -> None:
        """Wait until all are."""
        self._is_awaited.set()
        for each in self._sent.values():
            with suppress(StateUnsupported):
                each.result()

    def release(self, committed: int) -> None:
        """The snapshot of this step is committed."""
        self._sent = {step: each for step, each in self._sent.items() if step > committed}
        if self.are_on:
            # If the agent or its buddy is gone, the next snapshot finds out.
            self._sender.submit(self._memory.release, committed)

    def _launch(self, number: int, updated: torch.cuda.Event) -> torch.cuda.Event:
        if (addresses := self._state.addresses()) != self._addresses or not self._size:
            # The optimizer makes its state in the first update that is not skipped.
            self._addresses = addresses
            self._describe()
        slot = self._slot(number)
        with torch.cuda.stream(self._stream), torch.no_grad():
            self._stream.wait_event(updated)
            for targets, sources in zip(slot.pieces, self._pieces, strict=True):
                # Training's own small copies wait behind whatever is queued for the same engine.
                while not self._stream.query() and not self._is_awaited.wait(PIECE_SECONDS):
                    pass
                torch._foreach_copy_(targets, sources, non_blocking=True)
            event: torch.cuda.Event = self._stream.record_event()
        return event

    def _describe(self) -> None:
        regions, size_before = self._state.regions(), self._size
        self._pieces = in_pieces(each.values for each in regions)
        self._entries, self._size = lay_out(regions)
        self._encoded = msgspec.msgpack.encode(self._entries)
        if self._size != size_before:
            self._unpin()
        self._slots = {number: self._laid_out(slot.whole) for number, slot in self._slots.items()}

    def _slot(self, number: int) -> _Slot:
        mapped = self._memory.memory(number, self._size)
        if number not in self._slots:
            whole = torch.frombuffer(mapped, dtype=torch.uint8)
            if error := int(torch.cuda.cudart().cudaHostRegister(whole.data_ptr(), self._size, 0)):
                raise RuntimeError(
                    f"CUDA cannot pin {self._size:,} bytes of host memory for a snapshot (code "
                    f"{error}); give the job more memory, or raise `ulimit -l`"
                )
            self._slots[number] = self._laid_out(whole)
        return self._slots[number]

    def _laid_out(self, whole: Tensor) -> _Slot:
        views = [view_of(entry, whole) for entry in self._entries]
        return _Slot(whole, views, in_pieces(views))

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
            if _is_weight(entry.kind, view) and not math.isfinite(_sum(view).item()):
                raise WeightsNotFinite(step, entry.parameter)
        values = _encoded(small.values, tensors, read_back=not self._was_read_back)
        self._was_read_back = True
        unreported = tuple(each.result() for each in small.unreported)
        index = Index(
            small.position,
            msgspec.Raw(entries),
            values,
            unreported,
            small.owes_checkpoint,
        )
        self._memory.finalize(slot, step, msgspec.msgpack.encode(index))


def _encoded(values: dict[str, Any], tensors: dict[str, Tensor], *, read_back: bool) -> bytes:
    """The small part of the state. What cannot be loaded is better found now than in a recovery."""
    file = io.BytesIO()
    torch.save((values, tensors), file)
    if read_back:
        try:
            torch.load(io.BytesIO(file.getvalue()), weights_only=True)
        except Exception as error:
            raise StateUnsupported(
                "the extra state of a module, or the state of the scheduler or of a data loader, "
                "has objects that torch.load does not accept with weights_only"
            ) from error
    return file.getvalue()


def _is_weight(kind: str, values: Tensor) -> bool:
    return kind == WEIGHT and values.is_floating_point() and values.itemsize > 1


def _sum(values: Tensor) -> Tensor:
    """It is finite only if all values are, and needs no memory."""
    return values.sum(dtype=torch.float32)
