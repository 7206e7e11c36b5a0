"""The execution of a reshard, in which ranks send state to the ranks that will own it.

`ntp.uneven.reshard.chunks` orders the chunks and shows why that order cannot deadlock. This module
maps chunks to tensors. A chunk that is contiguous on this rank is sent from, or received into, the
flat buffer itself. Any other chunk is packed into a staging buffer before it is sent, or unpacked
from one after it arrives. Each end decides this independently. Staging buffers are reused, so a
reshard needs at most `TransferLimits.in_flight` buffers of `TransferLimits.chunk_bytes` each, and
no other memory.

State is moved as bytes, so buffers may have different dtypes and chunks may end anywhere.

`ntp.uneven.reshard.layout_change` handles the state that a TP slot keeps.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import timedelta
from typing import NamedTuple

import torch

from everstep.ntp.common.send_recv import Message
from everstep.ntp.uneven.comm import tags
from everstep.ntp.uneven.comm.acked_exchange import AckedExchange
from everstep.ntp.uneven.comm.stable_group import StableGroup
from everstep.ntp.uneven.layout.buckets import Boxes
from everstep.ntp.uneven.model.local_shards import StateBlock, common_views
from everstep.ntp.uneven.reshard.chunks import (
    Post,
    Route,
    StateChunk,
    TensorSlice,
    TransferLimits,
    Wait,
    cut,
    in_turn,
    windows,
)

States = Mapping[int, Sequence[Sequence[StateBlock]]]
"""A rank's numbered sets of shards. Each set has a list of tensor blocks for every kind of state,
such as weights or Adam moments."""


class BoxMove(NamedTuple):
    """A transfer of tensor slices (`boxes`) from one rank to another during resharding.

    A rank may hold several sets of weights and optimizer state, such as its dense layers and its
    experts. `source` and `target` are therefore (rank, index of the set) pairs. On both ranks, each
    slice must lie within a single `StateBlock`.
    """

    source: tuple[int, int]
    target: tuple[int, int]
    boxes: Boxes


def reshard(
    moves: Iterable[BoxMove],
    sources: States,
    targets: States,
    group: StableGroup,
    device: torch.device,
    limits: TransferLimits,
) -> None:
    """Run the shard transfers (`moves`) from and to this rank.

    Any two ranks must list the moves between them in the same order, and all ranks must have the
    same `limits` and dtypes. Raises RuntimeError if a peer is lost. `targets` are then undefined
    and `sources` are unchanged, and neither is read or written afterwards.
    """
    me, pieces = group.rank(), defaultdict[Route, list[TensorSlice[torch.Tensor]]](list)
    for (sender, old), (receiver, new), boxes in moves:
        given = common_views(sources[old], boxes) if sender == me else []
        taken = common_views(targets[new], boxes) if receiver == me else []
        if sender == receiver:
            for view, values in zip(taken, given, strict=True):
                view.copy_(values)
        else:
            as_bytes = (view.view(torch.uint8) for view in given or taken)
            pieces[Route(sender, receiver)] += [TensorSlice(view, view.nbytes) for view in as_bytes]
    if not (streams := {route: cut(some, limits) for route, some in pieces.items() if some}):
        return
    timeout = timedelta(seconds=limits.timeout_seconds)
    exchange = AckedExchange(group, tags.RESHARD, timeout)
    transfers = _Transfers(exchange, me, device)
    try:
        for step in windows(in_turn(streams, group.size()), limits.in_flight):
            match step:
                case Post(window):
                    transfers.post(window)
                case Wait():
                    transfers.wait()
    finally:
        transfers.abandon()


def _blocks(view: torch.Tensor, start: int, stop: int) -> Iterator[torch.Tensor]:
    """Yield the slices of `view` that make up its elements start..stop-1 in row-major order."""
    if stop - start == view.numel():
        yield view
        return
    row = view.numel() // len(view)
    first, skipped = divmod(start, row)
    last, rest = divmod(stop, row)
    if first == last:
        yield from _blocks(view[first], skipped, rest)
        return
    if skipped:
        yield from _blocks(view[first], skipped, row)
        first += 1
    if first < last:
        yield view[first:last]
    if rest:
        yield from _blocks(view[last], 0, rest)


@dataclass(frozen=True, slots=True)
class _ChunkTransfer:
    """One resharding message (chunk) that this rank sends or receives.

    `carrier` is the tensor that is passed to the send or the receive. It is a part of the buffer
    `staging`. If `staging` is None, it is a direct view of the weights or optimizer state.
    """

    chunk: StateChunk[torch.Tensor]
    carrier: torch.Tensor
    staging: torch.Tensor | None

    def pack(self) -> None:
        """Copy the weights or optimizer state to send into the staging buffer."""
        for block, part in self._parts():
            part.copy_(block)

    def unpack(self) -> None:
        """Copy the received weights or optimizer state out of the staging buffer."""
        for block, part in self._parts():
            block.copy_(part)

    def _parts(self) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
        if self.staging is None:
            return
        offset = 0
        for segment in self.chunk:
            for block in _blocks(segment.item, segment.start, segment.stop):
                yield block, self.carrier[offset : offset + block.numel()].view(block.shape)
                offset += block.numel()


class _Transfers:
    """A rank's unfinished batches of resharding messages, oldest first, and staging buffers."""

    def __init__(self, exchange: AckedExchange, rank: int, device: torch.device) -> None:
        self._exchange = exchange
        self._rank = rank
        self._device = device
        # The sends and the receives of each window.
        self._windows: deque[tuple[list[_ChunkTransfer], list[_ChunkTransfer]]] = deque()
        self._staging: list[torch.Tensor] = []

    def post(self, window: Iterable[tuple[Route, StateChunk[torch.Tensor]]]) -> None:
        """Start the sends and receives of one batch (window) of resharding messages."""
        sent, received = [], []
        sends, receives = [], []
        for route, chunk in window:
            transfer = self._transfer(chunk)
            if route.sender == self._rank:
                transfer.pack()
                sent.append(transfer)
                sends.append(Message(route.receiver, transfer.carrier))
            else:
                received.append(transfer)
                receives.append(Message(route.sender, transfer.carrier))
        self._exchange.post(sends, receives)
        self._windows.append((sent, received))

    def wait(self) -> None:
        """Wait for the oldest batch (window) of messages, and unpack the received ones."""
        self._exchange.finish()
        sent, received = self._windows.popleft()
        for transfer in received:
            transfer.unpack()
        transfers = (*sent, *received)
        self._staging += [done.staging for done in transfers if done.staging is not None]

    def abandon(self) -> None:
        """Cancel all unfinished transfers, and release the staging buffers."""
        self._exchange.abandon()
        self._windows.clear()
        self._staging.clear()

    def _transfer(self, chunk: StateChunk[torch.Tensor]) -> _ChunkTransfer:
        if len(chunk) == 1:
            blocks = list(_blocks(chunk[0].item, chunk[0].start, chunk[0].stop))
            if len(blocks) == 1 and blocks[0].is_contiguous():
                return _ChunkTransfer(chunk, blocks[0].view(-1), None)
        nbytes = sum(segment.nbytes for segment in chunk)
        staging = self._staging.pop() if self._staging else None
        if staging is None or staging.numel() < nbytes:
            staging = None  # Release the smaller buffer first.
            staging = torch.empty(nbytes, dtype=torch.uint8, device=self._device)
        return _ChunkTransfer(chunk, staging[:nbytes], staging)
