"""Runs a collective of all ranks in two legs: within each replica, and across the replicas."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

Lines = Sequence[Sequence[int]]
"""The ranks of each row, or of each column."""


def is_grid(rows: Lines, columns: Lines, size: int) -> bool:
    """Return whether `size` ranks form several rows and columns, which all cross in one rank."""
    row_of = {rank: number for number, row in enumerate(rows) for rank in row}
    column_of = {rank: number for number, column in enumerate(columns) for rank in column}
    places = {(row_of[rank], column_of[rank]) for rank in row_of.keys() & column_of.keys()}
    return 1 < len(rows) < size and len(places) == size == len(rows) * len(columns)


class Grid:
    """The process groups `row` and `column` of one `rank`. All collectives are synchronous."""

    def __init__(self, rank: int, rows: Lines, columns: Lines, row: Any, column: Any) -> None:
        self._rank = rank
        self._row = row
        self._column = column
        row_of = {member: ranks for ranks in rows for member in ranks}
        self._column_of = {member: ranks for ranks in columns for member in ranks}
        self._row_ranks = row_of[rank]
        self._owners = [*zip(*(row_of[it] for it in self._column_of[rank]), strict=True)]
        """For each place in a row, the rank that has it in the row of each rank of the column."""

    def barrier(self) -> None:
        """Wait for all ranks."""
        dist.barrier(self._row)
        dist.barrier(self._column)

    def all_reduce(self, tensor: Tensor, operation: Any) -> None:
        """Reduce `tensor` over all ranks."""
        dist.all_reduce(tensor, operation, self._row)
        dist.all_reduce(tensor, operation, self._column)

    def broadcast(self, tensor: Tensor, root: int) -> None:
        """Give all ranks the `tensor` of `root`."""
        if (relay := self._relay_to(root)) == self._rank:
            dist.broadcast(tensor, root, self._column)
        dist.broadcast(tensor, relay, self._row)

    def all_gather(self, outputs: Sequence[Tensor], given: Tensor) -> None:
        """Fill `outputs` with what each rank has `given`."""
        pieces = [torch.empty_like(given) for _ in self._row_ranks]
        dist.all_gather(pieces, given, self._row)
        for piece, owners in zip(pieces, self._owners, strict=True):
            dist.all_gather([outputs[it] for it in owners], piece, self._column)

    def all_gather_into(self, output: Tensor, given: Tensor) -> None:
        """Fill one tensor, as Megatron's timers ask, without a kernel for each rank's part."""
        own = given.detach().flatten().clone()  # It may be a part of `output`.
        parts = output.detach().view(-1, own.numel()).zero_()
        parts[self._rank] = own
        # Adding zero bytes keeps every bit.
        self.all_reduce(parts.view(torch.uint8), dist.ReduceOp.SUM)

    def gather(self, outputs: Sequence[Tensor], given: Tensor, root: int) -> None:
        """Fill the `outputs` of `root` with what each rank has `given`. The others have none."""
        if (relay := self._relay_to(root)) != self._rank:
            dist.gather(given, None, relay, self._row)
            return
        pieces = [torch.empty_like(given) for _ in self._row_ranks]
        dist.gather(given, pieces, relay, self._row)
        for piece, owners in zip(pieces, self._owners, strict=True):
            targets = [outputs[it] for it in owners] if outputs else None
            dist.gather(piece, targets, root, self._column)

    def scatter(self, output: Tensor, given: Sequence[Tensor], root: int) -> None:
        """Fill `output` with this rank's part of what `root` alone has `given`."""
        if (relay := self._relay_to(root)) != self._rank:
            dist.scatter(output, None, relay, self._row)
            return
        pieces = [torch.empty_like(output) for _ in self._row_ranks]
        for piece, owners in zip(pieces, self._owners, strict=True):
            sources = [given[it] for it in owners] if given else None
            dist.scatter(piece, sources, root, self._column)
        dist.scatter(output, pieces, relay, self._row)

    def _relay_to(self, root: int) -> int:
        """Return the rank of this row that is in the column of `root`."""
        return next(it for it in self._row_ranks if self._column_of[it] is self._column_of[root])
