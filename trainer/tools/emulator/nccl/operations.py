"""Each of NCCL's operations as messages between ranks, and what is computed from them."""

from __future__ import annotations

import ctypes
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import reduce
from typing import Any

import torch
from torch import Tensor
from torch.distributed import ReduceOp

from everstep.trainer.tools.emulator.nccl.links import Message

TREE_BYTES = 4096
"""NCCL reduces smaller tensors over a tree and others over a ring, which connect separately."""
UNSUPPORTED_TYPES = (torch.int16, torch.uint16, torch.uint32, torch.uint64)
Pieces = list[tuple[int, memoryview]]
"""Peers, each with the bytes that go to it or come from it."""


@dataclass(frozen=True)
class Reduction:
    """How the tensors of all ranks are combined. `firsts` has, for each of the equal parts of the
    result, the rank that it begins with: around a ring, each part is summed in another order."""

    combine: Callable[[Tensor, Tensor], Tensor]
    averages: bool
    dtype: torch.dtype
    firsts: range
    factor: float | None = None
    """What PREMUL_SUM multiplies each tensor with."""

    def __call__(self, buffers: Sequence[bytearray]) -> memoryview:
        size = len(buffers)
        given = [torch.frombuffer(each, dtype=self.dtype) for each in buffers]
        if self.factor is not None:
            given = [each * self.factor for each in given]
        parts = zip(*(each.tensor_split(len(self.firsts)) for each in given), strict=True)
        result = torch.cat(
            [
                reduce(self.combine, part[first % size :] + part[: first % size])
                for first, part in zip(self.firsts, parts, strict=True)
            ]
        )
        if self.averages:
            result = (result / size).to(self.dtype)
        return result.view(torch.uint8).numpy().data


@dataclass(frozen=True)
class Operation:
    """With a `reduction`, all of `receives` are combined into their one place."""

    name: str
    reads: Sequence[Tensor]
    writes: Sequence[Tensor]
    sends: list[Message]
    receives: list[Message]
    reduction: Reduction | None = None

    def deliver(self, buffers: Sequence[bytearray]) -> None:
        """Write the results, given the bytes of each of `receives`."""
        if not self.reduction:
            for message, buffer in zip(self.receives, buffers, strict=True):
                message.data[:] = buffer
        elif buffers and buffers[0]:
            self.receives[0].data[:] = self.reduction(buffers)


@dataclass(frozen=True)
class Operations:
    """Makes the operations of one `rank` in a group of this `size`, and checks their tensors."""

    rank: int
    size: int

    def all_reduce(self, tensor: Tensor, op: Any) -> Operation:
        data = bytes_of(tensor)
        algorithm = "tree" if len(data) < TREE_BYTES else "ring"
        # NCCL discards an empty one, so it connects no algorithm.
        messages = _messages("all_reduce", algorithm, tensor, self._all(data) if data else [])
        reduction = _reduction(op, tensor, range(1, self.size + 1))
        return Operation("all_reduce", [], [tensor], messages, messages, reduction)

    def reduce(self, tensor: Tensor, op: Any, root: int) -> Operation:
        data = bytes_of(tensor)
        sends = [(root, data)]
        receives = self._all(data) if self.rank == root else []
        reduction = _reduction(op, tensor, range(root + 1, root + 2))
        return _operation("reduce", "ring", [], [tensor], sends, receives, reduction)

    def broadcast(self, tensor: Tensor, root: int) -> Operation:
        data = bytes_of(tensor)
        if self.rank != root:
            return _operation("broadcast", "ring", [], [tensor], [], [(root, data)])
        others = [each for each in self._all(data) if each[0] != root]
        return _operation("broadcast", "ring", [tensor], [], others, [])

    def all_gather(self, outputs: Sequence[Tensor], given: Tensor) -> Operation:
        """`outputs` has one tensor for all ranks, or one for each."""
        _check_sizes("all_gather", outputs, given, self.size)
        sends = self._all(bytes_of(given))
        receives = self._pieces(outputs)
        own = self.rank * given.nbytes
        if len(outputs) == 1 and outputs[0].data_ptr() + own == given.data_ptr():
            # In place, NCCL leaves this rank's part alone, so other streams may read it meanwhile.
            cuts = [self.rank * given.numel(), (self.rank + 1) * given.numel()]
            outputs = [each for each in outputs[0].view(-1).tensor_split(cuts)[::2] if len(each)]
        return _operation("all_gather", "ring", [given], outputs, sends, receives)

    def reduce_scatter(self, output: Tensor, given: Sequence[Tensor], op: Any) -> Operation:
        """`given` has one tensor for all ranks, or one for each."""
        _check_sizes("reduce_scatter", given, output, self.size)
        sends = self._pieces(given)
        receives = self._all(bytes_of(output))
        reduction = _reduction(op, output, range(self.rank + 1, self.rank + 2))
        return _operation("reduce_scatter", "ring", given, [output], sends, receives, reduction)

    def all_to_all(
        self,
        outputs: Sequence[Tensor],
        given: Sequence[Tensor],
        output_rows: Sequence[int] = (),
        given_rows: Sequence[int] = (),
    ) -> Operation:
        sends = self._pieces(given, given_rows)
        receives = self._pieces(outputs, output_rows)
        return _operation("all_to_all", "p2p", given, outputs, sends, receives)

    def gather(self, outputs: Sequence[Tensor], given: Tensor, root: int) -> Operation:
        sends = [(root, bytes_of(given))]
        receives = self._pieces(outputs) if outputs else []
        return _operation("gather", "p2p", [given], outputs, sends, receives)

    def scatter(self, output: Tensor, given: Sequence[Tensor], root: int) -> Operation:
        sends = self._pieces(given) if given else []
        receives = [(root, bytes_of(output))]
        return _operation("scatter", "p2p", given, [output], sends, receives)

    def send(self, tensor: Tensor, peer: int) -> Operation:
        return _operation("send", "p2p", [tensor], [], [(peer, bytes_of(tensor))], [])

    def recv(self, tensor: Tensor, peer: int) -> Operation:
        return _operation("recv", "p2p", [], [tensor], [], [(peer, bytes_of(tensor))])

    def _all(self, data: memoryview) -> Pieces:
        return [(peer, data) for peer in range(self.size)]

    def _pieces(self, tensors: Sequence[Tensor], rows: Sequence[int] = ()) -> Pieces:
        """Each rank with its bytes: those of its own tensor, or its `rows` of the only one."""
        if len(tensors) == self.size and not rows:
            return list(enumerate(map(bytes_of, tensors)))
        (tensor,) = tensors
        data = bytes_of(tensor)
        pieces = []
        if sum(rows) != len(tensor) if rows else tensor.numel() % self.size:
            raise RuntimeError(f"{list(tensor.shape)} cannot be split into {rows or self.size}")
        rows = rows or [1] * self.size
        row_bytes = len(data) // max(1, sum(rows))
        for peer, count in enumerate(rows):
            pieces.append((peer, data[: count * row_bytes]))
            data = data[count * row_bytes :]
        return pieces


def bytes_of(tensor: Tensor) -> memoryview:
    """The memory of a tensor that NCCL accepts. A `Hold` on the tensor keeps it alive."""
    if not tensor.is_cuda:
        raise ValueError("Tensors must be CUDA and dense")
    if not tensor.is_contiguous():
        raise ValueError("Tensors must be contiguous")
    if tensor.dtype in UNSUPPORTED_TYPES:
        raise TypeError(f"Input tensor data type is not supported for NCCL: {tensor.dtype}")
    if not tensor.numel():
        return memoryview(bytearray())
    return memoryview((ctypes.c_ubyte * tensor.nbytes).from_address(tensor.data_ptr())).cast("B")


def _operation(
    name: str,
    algorithm: str,
    reads: Sequence[Tensor],
    writes: Sequence[Tensor],
    sends: Pieces,
    receives: Pieces,
    reduction: Reduction | None = None,
) -> Operation:
    tensor = (*reads, *writes)[0]
    sent, received = (_messages(name, algorithm, tensor, each) for each in (sends, receives))
    return Operation(name, reads, writes, sent, received, reduction)


def _messages(name: str, algorithm: str, tensor: Tensor, pieces: Pieces) -> list[Message]:
    # A send matches a receive, or a part of an all-to-all, by its size alone.
    what = "a transfer" if algorithm == "p2p" else f"{name} of {tensor.dtype}"
    return [
        Message(peer, algorithm, f"{what} with {len(data)} bytes", data) for peer, data in pieces
    ]


def _reduction(op: Any, tensor: Tensor, firsts: range) -> Reduction:
    if op == ReduceOp.PREMUL_SUM:
        _, factor = op.__getstate__()
        return Reduction(torch.add, False, tensor.dtype, firsts, float(factor))
    for kind, combine in (
        (ReduceOp.SUM, torch.add),
        (ReduceOp.AVG, torch.add),
        (ReduceOp.PRODUCT, torch.mul),
        (ReduceOp.MIN, torch.minimum),
        (ReduceOp.MAX, torch.maximum),
    ):
        if op == kind:
            return Reduction(combine, kind == ReduceOp.AVG, tensor.dtype, firsts)
    raise ValueError(f"Cannot use {op.op} with NCCL on emulated GPUs")


def _check_sizes(name: str, whole: Sequence[Tensor], part: Tensor, size: int) -> None:
    if any(each.dtype != part.dtype for each in whole):
        raise TypeError(f"{name}: output tensor must have the same type as input tensor")
    if len(whole) == 1 and whole[0].numel() != size * part.numel():
        raise ValueError(f"{name}: {whole[0].numel()} elements are not {size} x {part.numel()}")
