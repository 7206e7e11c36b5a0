"""Takes a rank's snapshots, overlapped with the next step.

The training thread only launches the copies of the few tensors that the next forward pass changes.
One background thread copies the optimizer state into the agent's shared memory, on its own CUDA
stream. The next optimizer step waits for that copy on the GPU, but the copy has normally finished
long before. Another thread checks the weights and passes the snapshot shard to the agent, which
copies it to the buddy node. Local copies have such a thread of their own.

If the state contains something that a snapshot cannot hold, or if two buffers do not fit, the ranks
agree to turn snapshots off. A step is then committed once all ranks have finished it, and a
recovery loads a checkpoint.
"""

from __future__ import annotations

import errno
import io
import math
import mmap
import threading
from collections.abc import Collection, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import Any, Protocol

import msgspec
import torch
from torch import Tensor

from everstep.elastic.protocol.messages import StepDone
from everstep.elastic.run_files.debug_log import debug_log
from everstep.elastic.snapshots.checksums import MAX_INDEX_BYTES
from everstep.elastic.snapshots.commits import LOCAL_SLOTS
from everstep.trainer.base.cuda_calls import use_gpu
from everstep.trainer.base.host_copies import HostCopies, current_stream, stream_for
from everstep.trainer.base.interruption import Interruption
from everstep.trainer.features.snapshots import pinned_buffers
from everstep.trainer.features.snapshots.paced_copy import copy_pieces
from everstep.trainer.features.snapshots.shards.snapshot_layout import (
    Entry,
    Index,
    Region,
    in_segments,
    is_bulky,
    lay_out,
    lay_out_bulky,
    view_of,
)
from everstep.trainer.features.snapshots.shards.state_entries import StateUnsupported
from everstep.trainer.features.snapshots.weight_check import (
    WeightCheck,
    is_checked,
    sum_of,
    weights_first,
)

FINISHING_SECONDS = 0.25
"""The time that a rank which leaves its plan still gives a snapshot that is in host memory."""


class WeightsNotFinite(FloatingPointError):
    """Raised when the optimizer update of `step` left a weight that is infinite or NaN."""

    def __init__(self, step: int, parameter: str) -> None:
        super().__init__(
            f"The update of iteration {step + 1} left {parameter} with values that are not finite."
        )
        self.step = step


class _NoRoom(StateUnsupported):
    """Raised when this node or its buddy cannot allocate a snapshot buffer."""


@contextmanager
def _allocating() -> Iterator[None]:
    """Keep a lack of host memory from counting as an error of the script."""
    try:
        yield
    except OSError as error:
        if error.errno not in (errno.ENOMEM, errno.ENOSPC):
            raise
        # The agent has logged the sizes and the limit.
        reason = str(error.strerror).partition(". ")[0]
        raise _NoRoom(f"host memory has run out ({reason}); free some, or use more nodes") from None


class LargeState(Protocol):
    """The weights and optimizer state, provided by `OptimizerState`."""

    def addresses(self) -> list[int]:
        """Return the state tensors' addresses, a cheap way to detect a change in `regions`."""

    def regions(self) -> list[Region]:
        """Return the slices of the flattened weights and optimizer state that this rank saves.

        Raises StateUnsupported if a snapshot cannot hold the state, as does `addresses`.
        """

    def weights(self) -> Iterator[tuple[str, Tensor]]:
        """Yield the weights that this rank updates, each with the name of its parameter."""


class Memory(Protocol):
    """The interface to the shared host memory in which a node keeps training state snapshots.

    The node's agent process owns the memory. `elastic.snapshots.client.SnapshotWriter` implements
    this interface.
    """

    def memory(self, slot: int, size: int) -> mmap.mmap:
        """Return the pinned memory of this rank's snapshot buffer number `slot`."""

    def finalize(self, slot: int, step: int, index: bytes) -> None:
        """Mark the snapshot shard in buffer `slot` complete, and wait until it is on two nodes."""

    def release(self, committed: int, older: tuple[int, ...] | None) -> None:
        """Release the snapshots before step `committed`, except those of the steps `older`."""

    def keep_slots(self, kept: tuple[int, ...]) -> None:
        """Free this rank's other buffers, and their backups."""

    def abort(self) -> None:
        """Make all calls fail, also those in progress."""


@dataclass(frozen=True, slots=True)
class SmallState:
    """The part of a snapshot other than weights and optimizer state, such as RNG states.

    `tensors` are the tensors that training uses, not copies. `snapshot_layout.Index` describes the
    other fields.
    """

    position: str
    tensors: dict[str, Tensor]
    values: dict[str, Any]
    unreported: Sequence[Future[StepDone]]
    owes_checkpoint: bool
    save_seconds: float = 0.0


@dataclass(frozen=True, slots=True)
class _Slot:
    """A buffer of pinned host memory that holds one snapshot of this rank's training state.

    `pieces` has views into the buffer for the saved tensor slices, grouped for copying.
    """

    mapped: mmap.mmap
    whole: Tensor
    check: WeightCheck
    pieces: list[list[Tensor]]


class Snapshots:
    """The copies of this rank's training state in host memory, from which the job recovers.

    Only the training thread calls the methods. If the state contains something that cannot be
    copied, `is_complete` stores the reason in `problem`, and all ranks then turn snapshots off by
    setting `are_on` to False.
    """

    def __init__(
        self, state: LargeState, memory: Memory, interruption: Interruption, *, are_on: bool = True
    ) -> None:
        self.are_on = are_on
        self.problem = ""
        self.refusal = ""
        """The lack of host memory for which `is_complete` has found a snapshot to have failed."""
        self._state = state
        self._memory = memory
        self._interruption = interruption
        self._stream = stream_for("snapshots")
        self._small_stream = stream_for("small state")
        on_this_gpu = (use_gpu, (torch.cuda.current_device(),))
        self._copier = ThreadPoolExecutor(1, "snapshot-copy", *on_this_gpu)
        self._sender = ThreadPoolExecutor(1, "snapshot-send", *on_this_gpu)
        self._keeper = ThreadPoolExecutor(1, "snapshot-keep", *on_this_gpu)
        self._allocator = ThreadPoolExecutor(1, "snapshot-allocate", *on_this_gpu)
        self._allocated: dict[int, tuple[int, Future[mmap.mmap]]] = {}
        """The size and the memory of each buffer that was requested before its first use."""
        self._releaser = self._sender
        self._launched: Future[torch.cuda.Event] | None = None
        self._arrived: Future[Any] | None = None
        self._sent: dict[int, Future[None]] = {}
        self._freed: Future[None] | None = None
        self._is_awaited = threading.Event()
        """Set while training waits for the copy, which then need not be throttled."""
        self._was_read_back = False
        # Only the copier changes these.
        self._addresses: list[int] = []
        self._pieces: list[list[Tensor]] = []
        self._entries: list[Entry] = []
        self._bulky: list[Entry] = []
        self._encoded = b""
        self._end_of_regions = 0
        self._size = 0
        self._slots: dict[int, _Slot] = {}

    def allocate(self, slots: int, tensors: dict[str, Tensor]) -> None:
        """Start to allocate buffers for a state that was loaded, with the small `tensors`."""
        # The first release frees the loaded snapshot's buffer, which the next copy can then reuse.
        self._releaser = self._copier
        bulky = {name: it for name, it in tensors.items() if is_bulky(it)}
        with suppress(StateUnsupported):
            _, size = lay_out_bulky(bulky, lay_out(self._state.regions())[1])
            for slot in range(slots):
                self._allocated[slot] = (
                    size,
                    self._allocator.submit(self._memory.memory, slot, size),
                )

    def take(self, step: int, slot: int, small: SmallState, proof: Future[Any] | None) -> None:
        """Start a snapshot of the current state in the background.

        The agent gets it only once the vote `proof` has a result (`soundness`).
        """
        self._interruption.check()
        if self.problem:
            return
        debug_log.debug("snapshot of step %d: taken into buffer %d", step, slot)
        copies = HostCopies(small.tensors, self._small_stream)
        updated = current_stream().record_event()
        self._is_awaited.clear()
        # The next step may resize these tensors, but not their aliases.
        bulky = {name: it.detach() for name, it in small.tensors.items() if is_bulky(it)}
        launched = self._launched = self._copier.submit(self._launch, slot, updated, bulky)
        self._arrived = self._copier.submit(self._await_copies, slot, launched, copies)
        sender = self._keeper if slot in LOCAL_SLOTS else self._sender
        self._sent[step] = sender.submit(self._send, step, slot, small, self._arrived, proof)

    def check_weights(self, step: int) -> None:
        """Raise WeightsNotFinite immediately if a weight is not finite. This waits for the GPU."""
        weights = self._state.weights()
        sums = {name: sum_of(weight).cuda() for name, weight in weights if is_checked(weight.dtype)}
        totals = torch.stack([*sums.values()]).tolist() if sums else ()
        for name, total in zip(sums, totals, strict=True):
            if not math.isfinite(total):
                raise WeightsNotFinite(step, name)

    def before_update(self) -> None:
        """Make later kernels wait until the training state has been copied to host memory."""
        if self._launched is not None:
            self._is_awaited.set()
            with suppress(StateUnsupported):
                current_stream().wait_event(self._interruption.result(self._launched))
            self._launched = None

    def wait_for_gpu(self) -> None:
        """Wait until the background threads have stopped using the GPU."""
        self._is_awaited.set()
        if self._arrived is not None:
            with suppress(StateUnsupported):
                self._interruption.result(self._arrived)
        # An allocation unpins the buffers of the last plan that it replaces.
        for _, allocation in list(self._allocated.values()):
            self._interruption.wait(allocation)
        if self._freed is not None:
            self._interruption.wait(self._freed)
        pinned_buffers.OF_PROCESS.pause_pinning()

    def is_complete(self, step: int) -> bool:
        """Return whether this rank's snapshot of `step` is on two nodes, or a local copy on one.

        Returns True if snapshots are off. Raises the error of a background thread that has failed.
        """
        if not self.are_on:
            return True
        if self.problem:
            return False
        try:
            return self._sent[step].done() and self._sent[step].result() is None
        except _NoRoom as error:
            self.refusal = str(error)
        except StateUnsupported as error:
            self.problem = str(error)
        return False

    def wait(self) -> None:
        """Wait until all snapshots in progress are complete."""
        self._is_awaited.set()
        for sent in self._sent.values():
            with suppress(StateUnsupported):
                self._interruption.result(sent)

    def follow_only(self, under_way: Collection[int]) -> None:
        """Forget the snapshots of all other steps, which are complete."""
        self._sent = {step: sent for step, sent in self._sent.items() if step in under_way}

    def release(self, committed: int, older: tuple[int, ...] | None) -> None:
        """Free the snapshots before `committed` except `older`, once all ranks have that one."""
        if self.are_on:
            debug_log.debug("snapshot of step %d: committed", committed)
            # If the agent or its buddy node is gone, the next snapshot detects that.
            self._releaser.submit(self._memory.release, committed, older)
            self._releaser = self._sender

    def keep_slots(self, kept: tuple[int, ...]) -> None:
        """Free all other buffers in the background. None of them may be in use."""
        debug_log.debug("snapshots keep only the buffers %s", kept)
        # The copier opens the next snapshot's buffer, which must not overtake this.
        self._freed = self._copier.submit(self._keep_slots, kept)

    def abandon(self) -> None:
        """Wait for the snapshots in progress, and forget them."""
        self.wait()
        self._sent = {}
        self._arrived = None
        self.refusal = ""

    def start_anew(self, step: int) -> None:
        """Turn snapshots on again, and free those before `step`, which no recovery may load."""
        self.abandon()
        self.are_on = True
        self._copier.submit(self._memory.release, step, None)

    def give_back(self, step: int) -> None:
        """Free all snapshots up to the newest `step`, and their buffers. They must be off."""
        self.abandon()
        self._copier.submit(self._memory.release, step + 1, None)
        self._interruption.wait(self._copier.submit(self._keep_slots, ()))

    def close(self) -> None:
        """End the background threads. From then on, nothing writes to the buffers or the agent."""
        self._is_awaited.set()
        wait(self._sent.values(), FINISHING_SECONDS)
        self._memory.abort()
        self._allocator.shutdown()
        self._copier.shutdown()
        self._sender.shutdown()
        self._keeper.shutdown()
        pinned_buffers.OF_PROCESS.pause_pinning()
        self._stream.synchronize()
        self._allocated.clear()
        self._slots.clear()

    def _keep_slots(self, kept: tuple[int, ...]) -> None:
        wait([allocation for _, allocation in self._allocated.values()])
        self._allocated = {number: it for number, it in self._allocated.items() if number in kept}
        self._slots = {number: it for number, it in self._slots.items() if number in kept}
        # If the agent or its buddy node is gone, the next snapshot detects that.
        self._memory.keep_slots(kept)
        pinned_buffers.OF_PROCESS.resume_pinning()

    def _launch(
        self, number: int, updated: torch.cuda.Event, bulky: dict[str, Tensor]
    ) -> torch.cuda.Event:
        # This thread uses no other stream, so it need not switch back.
        torch.cuda.set_stream(self._stream)
        self._stream.wait_event(updated)
        if (addresses := self._state.addresses()) != self._addresses or not self._size:
            # The optimizer makes its state in the first update that is not skipped.
            self._addresses = addresses
            self._update_layout()
        self._bulky, size = lay_out_bulky(bulky, self._end_of_regions)
        if size > self._size:
            self._size = size
            self._slots.clear()
        pinned_buffers.OF_PROCESS.pause_pinning()
        slot = self._slot(number)
        event = copy_pieces(slot.pieces, self._pieces, self._is_awaited, self._interruption)
        debug_log.debug("snapshot in buffer %d: copies launched, %d bytes", number, self._size)
        return event

    def _update_layout(self) -> None:
        regions = weights_first(self._state.regions())
        self._pieces = in_segments(region.values for region in regions)
        self._entries, self._end_of_regions = lay_out(regions)
        self._encoded = msgspec.msgpack.encode(self._entries)
        if self._end_of_regions > self._size:
            self._slots.clear()
        self._slots = {number: self._laid_out(slot.mapped) for number, slot in self._slots.items()}

    def _slot(self, number: int) -> _Slot:
        mapped = self._open(number)
        if number not in self._slots or self._slots[number].mapped is not mapped:
            self._slots[number] = self._laid_out(mapped)
        return self._slots[number]

    def _open(self, number: int) -> mmap.mmap:
        if number in self._allocated:
            size, allocation = self._allocated.pop(number)
            # Another request would have to wait for the allocation of the other buffers.
            if allocation.exception() is None and size == self._size:
                return allocation.result()
            del allocation
        with _allocating():
            return self._memory.memory(number, self._size)

    def _laid_out(self, mapped: mmap.mmap) -> _Slot:
        whole = torch.frombuffer(mapped, dtype=torch.uint8)
        views = [view_of(entry, whole) for entry in self._entries]
        return _Slot(mapped, whole, WeightCheck(self._entries, whole), in_segments(views))

    def _await_copies(
        self, number: int, launched: Future[torch.cuda.Event], copies: HostCopies
    ) -> tuple[WeightCheck, bytes, dict[str, Tensor], list[Entry]]:
        launched.result().synchronize()
        tensors = copies.result()
        # An aborted all-gather of the next step may have written into what was being copied.
        self._interruption.check()
        for entry in self._bulky:
            view_of(entry, self._slots[number].whole).copy_(tensors.pop(entry.parameter).flatten())
        pinned_buffers.OF_PROCESS.resume_pinning()
        return self._slots[number].check, self._encoded, tensors, self._bulky

    def _send(
        self,
        step: int,
        slot: int,
        small: SmallState,
        arrived: Future[Any],
        proof: Future[Any] | None,
    ) -> None:
        check, entries, tensors, bulky = arrived.result()
        debug_log.debug("snapshot of step %d: in host memory", step)
        if proof is not None:
            proof.result()
        if (parameter := check.first_not_finite()) is not None:
            raise WeightsNotFinite(step, parameter)
        values = _encoded(small.values, tensors, read_back=not self._was_read_back)
        self._was_read_back = True
        unreported = tuple(report.result() for report in small.unreported)
        index = Index(
            small.position,
            msgspec.Raw(entries),
            values,
            unreported,
            small.owes_checkpoint,
            tuple(bulky),
            small.save_seconds,
        )
        with _allocating(), debug_log.timed("snapshot of step %d: hand over to the agents", step):
            self._memory.finalize(slot, step, msgspec.msgpack.encode(index))


def _encoded(values: dict[str, Any], tensors: dict[str, Tensor], *, read_back: bool) -> bytes:
    """Serialize the part of a snapshot other than weights and optimizer state.

    `read_back` checks that a recovery will be able to load it.
    """
    file = io.BytesIO()
    torch.save((values, tensors), file)
    if file.tell() > MAX_INDEX_BYTES // 2:
        raise StateUnsupported(
            f"a rank has {file.tell():,} bytes of extra states and Python objects; keep large "
            "values in buffers, or in the tensors of a registered state"
        )
    if read_back:
        try:
            torch.load(io.BytesIO(file.getvalue()), weights_only=True)
        except Exception as error:
            raise StateUnsupported(
                "the extra state of a module, or the state of the scheduler or of a data loader, "
                "has objects that torch.load does not accept with weights_only"
            ) from error
    return file.getvalue()
