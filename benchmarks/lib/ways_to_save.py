"""The save methods that `benchmarks.lib.saves` compares: everstep's, torch's and megatron-core's.

All methods write the same bytes: each slot's checkpoint shard, as everstep splits the state. The
other systems get that shard in the form that suits them best. The tensors are contiguous, have
unique names, and are each on one rank, so no system has to deduplicate them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Protocol
from unittest.mock import patch

import torch
import torch.distributed as dist
from torch.distributed import checkpoint as torch_checkpoint
from torch.distributed.checkpoint.state_dict_saver import AsyncCheckpointerType

from benchmarks.lib.rank_saver import RankSaver
from everstep.elastic.protocol.messages import Finalized, ShardWritten

EVERSTEP = "everstep"
SYNCHRONOUS = "torch, synchronous"
THREAD = "torch, async_save, thread"
PROCESS = "torch, async_save, process"
MEGATRON = "megatron-core, async"

Tensors = dict[str, torch.Tensor]


class Way(Protocol):
    """A save method on one rank. Saves are numbered from 0."""

    def begin(self, number: int) -> None:
        """Start saving the current state."""

    def wait_for_copy(self) -> None:
        """Return once the state may change."""

    def complete(self, number: int) -> None:
        """Return once the checkpoint is complete."""


class Everstep:
    """everstep's saver, together with the controller's part of a save."""

    def __init__(self, saver: RankSaver) -> None:
        self.begin = saver.begin
        self.wait_for_copy = saver.wait_for_copy
        self._saver = saver

    def complete(self, number: int) -> None:
        """Return once the checkpoint is finalized."""
        self._saver.expect(ShardWritten)
        dist.barrier()
        if dist.get_rank() == 0:
            self._saver.finalize(number)
            self._saver.expect(Finalized)


class Torch:
    """torch.distributed.checkpoint with its default settings. If `kind` is None, it is
    synchronous."""

    def __init__(
        self, tensors: Tensors, location: Path, kind: AsyncCheckpointerType | None
    ) -> None:
        self._tensors = tensors
        self._location = location
        self._kind = kind
        self._saving: Future[Any] | None = None

    def begin(self, number: int) -> None:
        """Save synchronously, or start an asynchronous save."""
        folder = str(self._location / str(number))
        if self._kind is None:
            torch_checkpoint.save(self._tensors, checkpoint_id=folder)
            return
        saving = torch_checkpoint.async_save(
            self._tensors, checkpoint_id=folder, async_checkpointer_type=self._kind
        )
        assert isinstance(saving, Future), "the default stager copies at once"
        self._saving = saving

    def wait_for_copy(self) -> None:
        """Return immediately, because `begin` has copied the state."""

    def complete(self, _number: int) -> None:
        """Wait for the thread or process."""
        if self._saving is not None:
            self._saving.result()


class Megatron:
    """megatron-core's asynchronous save, with its caller for single-node jobs.

    The save always synchronizes with a GPU. There is no GPU here, so that call is patched out.
    """

    def __init__(self, tensors: Tensors, location: Path) -> None:
        from megatron.core.dist_checkpointing import ShardedTensor
        from megatron.core.dist_checkpointing.strategies.async_utils import AsyncCallsQueue

        self._location = location
        self._tensors = {
            name: ShardedTensor.from_rank_offsets(name, tensor) for name, tensor in tensors.items()
        }
        self._calls = AsyncCallsQueue()

    def begin(self, number: int) -> None:
        """Start an asynchronous save."""
        from megatron.core import dist_checkpointing

        folder = self._location / str(number)
        folder.mkdir(exist_ok=True)
        with _without_gpu():
            request = dist_checkpointing.save(
                dict(self._tensors), str(folder), async_sharded_save=True
            )
            self._calls.schedule_async_request(request)

    def wait_for_copy(self) -> None:
        """Return immediately, because `begin` has copied the state or forked."""

    def complete(self, _number: int) -> None:
        """Wait for the process."""
        with _without_gpu():
            self._calls.maybe_finalize_async_calls(blocking=True)


@contextmanager
def _without_gpu() -> Iterator[None]:
    """Patch out megatron-core's GPU synchronization, and its memory query through psutil."""
    from megatron.core.dist_checkpointing.strategies import filesystem_async

    with (
        patch.object(torch.cuda, "synchronize", lambda *_: None),
        patch.object(torch.cuda, "current_device", lambda: torch.device("cpu")),
        patch.object(filesystem_async, "_process_memory", lambda: 0),
    ):
        yield


OTHERS: dict[str, Callable[[Tensors, Path], Way]] = {
    SYNCHRONOUS: lambda tensors, location: Torch(tensors, location, None),
    THREAD: lambda tensors, location: Torch(tensors, location, AsyncCheckpointerType.THREAD),
    PROCESS: lambda tensors, location: Torch(tensors, location, AsyncCheckpointerType.PROCESS),
    MEGATRON: Megatron,
}
WAYS = (EVERSTEP, *OTHERS)
