"""Process groups that answer every collective in this process, as if all members were alike.

torch's fake backend would not do, because it leaves receive buffers as they are, and Megatron takes
sizes and indexes from them. The results only need to lead a step through its usual kernels.
"""

from __future__ import annotations

import os
from collections import deque
from collections.abc import Callable, Iterator
from typing import Any, Final

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed import distributed_c10d as c10d

from everstep.trainer.features.warm_up.isolation import Isolation
from everstep.trainer.hooks.wrapping import Call, wrap

_BACKEND: Final = "everstep_local"
_MAX_REMEMBERED_BYTES: Final = 1 << 20


class Peers:
    """Invents what the other ranks send, from what this process has sent in their roles."""

    def __init__(self, isolation: Isolation) -> None:
        self._isolation = isolation
        self._from_rank_0: list[Tensor] = []
        self._unread: deque[Tensor] = deque()
        self._integers: dict[torch.Size, Tensor] = {}

    def replace_backends(self) -> None:
        """Make every process group a `LocalGroup`, for as long as the isolation lasts."""
        isolation = self._isolation
        dist.Backend.register_backend(
            _BACKEND,
            lambda _, rank, size, __: LocalGroup(rank, size, self),
            devices=["cpu", "cuda"],
        )
        isolation.replace(c10d, "rendezvous", _meet_nobody)
        isolation.replace(c10d, "_store_based_barrier", lambda *_, **__: None)
        isolation.replace(
            c10d,
            "_new_process_group_helper",
            lambda plain, *args, **kwargs: wrap(plain, self._create_group)(*args, **kwargs),
        )
        for store in dist.TCPStore, dist.FileStore:
            isolation.forbid(store, "__init__", f"opens its own {store.__name__}")

    def check_alone(self) -> None:
        """Raise if the process is a real rank by now, which must never get an invented answer."""
        if not self._isolation.is_active:
            raise RuntimeError(
                "A library still uses a process group of this spare's warm-up. Let it ask Megatron "
                "for the group each time, or launch the job with megatron.recovery=restart."
            )

    def broadcast_from_rank_0(self, tensor: Tensor) -> None:
        """Remember or repeat a broadcast to all ranks, such as whether there is training data."""
        is_small = tensor.nbytes <= _MAX_REMEMBERED_BYTES
        if dist.get_rank() == 0:
            if is_small:
                self._from_rank_0.append(tensor.data.to("cpu", copy=True))
        elif is_small and self._unread and self._unread[0].shape == tensor.shape:
            tensor.data.copy_(self._unread.popleft())
        else:
            self.receive(tensor)

    def send(self, tensor: Tensor) -> None:
        """Remember integers, because pipeline stages may tell each other their tensors' shapes."""
        if not tensor.is_floating_point() and tensor.nbytes <= _MAX_REMEMBERED_BYTES:
            self._integers[tensor.shape] = tensor.to("cpu", copy=True)

    def receive(self, tensor: Tensor) -> None:
        """Fill a tensor with plausible values."""
        if tensor.is_floating_point():
            # With zeros, a router would send all tokens to this rank's experts.
            tensor.data.normal_(std=0.02)
        elif tensor.shape in self._integers:
            tensor.copy_(self._integers[tensor.shape])
        else:
            tensor.zero_()

    def _create_group(self, call: Call) -> Any:
        if not dist.is_initialized():
            self._unread = deque(self._from_rank_0)
        wanted = call.arguments["backend"]
        call.arguments["backend"] = _BACKEND
        group, store = call()
        if isinstance(group, LocalGroup):
            # Megatron chooses its code by a group's backend.
            c10d._world.pg_map[group] = wanted, store
            # Only now, because torch attaches its flight recorder to a new group that has devices,
            # and that needs a backend in C++.
            group._device_types = [torch.device("cpu"), torch.device("cuda")]
        return group, store


def _meet_nobody(*_: object, **__: object) -> Iterator[tuple[dist.Store, int, int]]:
    yield dist.HashStore(), int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])


def _collective(answer: Callable[..., None]) -> Any:
    """Turn a function that fills the outputs into a method that returns a finished `Work`."""

    def method(group: LocalGroup, *args: Any, **kwargs: Any) -> Any:
        group._peers.check_alone()
        answer(group, *args, *kwargs.values())
        # The caller may wait for the result on another stream, as Megatron-FSDP does.
        if torch.cuda.is_initialized() and not torch.cuda.is_current_stream_capturing():
            torch.cuda.current_stream().synchronize()
        future = torch.futures.Future[Any]()
        future.set_result([])
        return vars(torch._C._distributed_c10d)["_create_work_from_future"](future)

    return method


class LocalGroup(dist.ProcessGroup):
    """A process group without peers. It is its own backend, as only C++ can define another."""

    supports_coalescing = supports_splitting = False
    group_name: Any = ""
    group_desc = ""
    _device_types: Any = ()

    def __init__(self, rank: int, size: int, peers: Peers) -> None:
        super().__init__(rank, size)  # type: ignore[call-arg]
        self._rank = rank
        self._peers = peers

    def rank(self) -> int:
        self._peers.check_alone()
        return self._rank

    def _get_backend(self, device: torch.device) -> Any:
        return self

    def name(self) -> str:
        return str(dist.get_backend(self))

    def _set_group_name(self, name: str) -> None:
        self.group_name = name

    def _set_group_desc(self, desc: str) -> None:
        self.group_desc = desc

    @_collective
    def barrier(self, *_: object) -> None:
        """Wait for nobody."""

    @_collective
    def allreduce(self, tensors: list[Tensor], options: Any = dist.ReduceOp.SUM) -> None:
        # Counts must add up, whereas activations would only grow from layer to layer.
        if getattr(options, "reduceOp", options) == dist.ReduceOp.SUM:
            for tensor in tensors:
                if tensor.dtype in (torch.int32, torch.int64):
                    tensor.mul_(self.size())

    @_collective
    def broadcast(self, tensors: list[Tensor], options: Any) -> None:
        if self is dist.group.WORLD and options.rootRank == 0:
            self._peers.broadcast_from_rank_0(*tensors)
        elif options.rootRank != self.rank():
            self._peers.receive(*tensors)

    @_collective
    def send(self, tensors: list[Tensor], *_: object) -> None:
        self._peers.send(*tensors)

    @_collective
    def recv(self, tensors: list[Tensor], *_: object) -> None:
        self._peers.receive(*tensors)

    @_collective
    def allgather(self, outputs: list[list[Tensor]], inputs: list[Tensor], *_: object) -> None:
        for output in outputs[0] if outputs else ():
            _fill(output, *inputs)

    @_collective
    def scatter(self, outputs: list[Tensor], inputs: list[list[Tensor]], *_: object) -> None:
        if inputs:
            _fill(outputs[0], inputs[0][self.rank()])
        else:
            self._peers.receive(*outputs)

    @_collective
    def alltoall(self, outputs: list[Tensor], inputs: list[Tensor], *_: object) -> None:
        for output in outputs:
            _fill(output, inputs[self.rank()])

    @_collective
    def all_to_all_single(
        self, output: Tensor, given: Tensor, _: object, rows: list[int], *__: object
    ) -> None:
        parts = given.split([*map(int, rows)]) if len(rows) else given.tensor_split(self.size())
        _fill(output, parts[self.rank()])

    @_collective
    def all_gather_single(self, output: Tensor, given: Tensor, *_: object) -> None:
        _fill(output, given)

    @_collective
    def reduce_scatter_single(self, output: Tensor, given: Tensor, *_: object) -> None:
        _fill(output, given.flatten().tensor_split(self.size())[self.rank()])

    @_collective
    def all_gather_single_coalesced(self, outputs: Any, inputs: Any, *_: object) -> None:
        for pair in zip(outputs, inputs, strict=True):
            self.all_gather_single(*pair)

    @_collective
    def reduce_scatter_single_coalesced(self, outputs: Any, inputs: Any, *_: object) -> None:
        for pair in zip(outputs, inputs, strict=True):
            self.reduce_scatter_single(*pair)

    reduce = allreduce_coalesced = allreduce
    gather = allgather
    reduce_scatter = scatter
    monitored_barrier = _start_coalescing = _end_coalescing = barrier
    _set_sequence_number_for_group = barrier
    # These are the names before torch 2.13.
    _get_backend_name = name
    alltoall_base = all_to_all_single
    _allgather_base = all_gather_single
    _reduce_scatter_base = reduce_scatter_single
    allgather_into_tensor_coalesced = all_gather_single_coalesced
    reduce_scatter_tensor_coalesced = reduce_scatter_single_coalesced


def _fill(output: Tensor, source: Tensor) -> None:
    """Fill `output` with copies of `source`, which may be a part of it, and allocate nothing."""
    flat = output.data.view(-1)
    pattern = source.data.flatten()
    if not len(pattern):
        flat.zero_()
        return
    for part in flat.split(len(pattern)):
        if part.data_ptr() != pattern.data_ptr():
            part.copy_(pattern[: len(part)])
