"""The ways to save that `benchmarks.lib.saves` compares: everstep's, torch's and megatron-core's.

All write the same bytes: the share of each slot, as everstep divides the state. The other systems
get it as the tensors that they like best: contiguous, each with a name of its own, and none of them
on two ranks. So none has to find out what not to write twice.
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
    """A way to save, on one rank. Saves are numbered from 0."""

    def begin(self, number: int) -> None:
        """Save the present state."""

    def wait_for_copy(self) -> None:
        """Return once the state may change."""

    def complete(self, number: int) -> None:
        """Return once the checkpoint is complete."""


class Everstep:
    """everstep's saver, and what the controller does in a save."""

    def __init__(self, saver: RankSaver) -> None:
        self.begin = saver.begin
        self.wait_for_copy = saver.wait_for_copy
        self._saver = saver

    def complete(self, number: int) -> None:
        """Return once the checkpoint is sealed."""
        self._saver.expect(ShardWritten)
        dist.barrier()
        if dist.get_rank() == 0:
            self._saver.finalize(number)
            self._saver.expect(Finalized)


class Torch:
    """torch.distributed.checkpoint with the settings that it comes with; synchronous for None."""

    def __init__(
        self, tensors: Tensors, location: Path, kind: AsyncCheckpointerType | None
    ) -> None:
        self._tensors = tensors
        self._location = location
        self._kind = kind
        self._saving: Future[Any] | None = None

    def begin(self, number: int) -> None:
        """Save, or begin to."""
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
        """The state is copied already."""

    def complete(self, _number: int) -> None:
        """Wait for the thread or process."""
        if self._saving is not None:
            self._saving.result()


class Megatron:
    """megatron-core's asynchronous save, with the caller that it has for jobs of one node.

    It waits for a GPU in every case. Here there is none to wait for, so that call does nothing.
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
        """Begin to save."""
        from megatron.core import dist_checkpointing

        folder = self._location / str(number)
        folder.mkdir(exist_ok=True)
        with _without_gpu():
            request = dist_checkpointing.save(
                dict(self._tensors), str(folder), async_sharded_save=True
            )
            self._calls.schedule_async_request(request)

    def wait_for_copy(self) -> None:
        """The state is copied already, or forked."""

    def complete(self, _number: int) -> None:
        """Wait for the process."""
        with _without_gpu():
            self._calls.maybe_finalize_async_calls(blocking=True)


@contextmanager
def _without_gpu() -> Iterator[None]:
    """Let megatron-core wait for no GPU, and not ask how much memory it has (by psutil)."""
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
