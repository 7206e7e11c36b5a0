"""Sends weights to reduced-TP guest replicas, and their gradients back.

The full replicas' ranks and the guests' ranks of a pipeline stage share one NCCL communicator, on
which they only send and receive. If a guest has fewer stages, all stages share one. NCCL has no
tags, so messages are posted in a planned order:

- A rank of a full replica posts all messages of one direction in one batch, and continues to train.
  With CUDA_DEVICE_MAX_CONNECTIONS=1, a second batch would block the GPU's only queue.
- A guest's rank handles one message at a time, in ascending order of its peers.

The lowest unfinished rank of a full replica is therefore always the one that its guests are
serving, so no cycle of waits can form. A guest also needs a buffer for only one message.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from itertools import accumulate, chain
from operator import attrgetter
from typing import Any, Final, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor

from everstep.ntp.common.send_recv import Message, post_batch
from everstep.ntp.padded.guest_routes import Block, in_messages, overlaps

MESSAGE_ELEMENTS: Final = 1 << 26
ALIGNMENT: Final = 16


class Held(NamedTuple):
    """A rank's `values` for one slice of an unsharded tensor. `block` says which slice it is."""

    block: Block
    values: Tensor


class Route(NamedTuple):
    """One message of weights or gradients that this rank exchanges with the rank `peer`.

    `views` are the local tensor slices in the message, and `flow` names their kind.
    """

    flow: str
    peer: int
    views: list[Tensor]

    @property
    def offsets(self) -> list[int]:
        """The byte offset of each view in the message, followed by the size of the message."""
        sizes = (-(-view.nbytes // ALIGNMENT) * ALIGNMENT for view in self.views)
        return list(accumulate(sizes, initial=0))


class Packed(NamedTuple):
    """A `message` that carries several tensors in one buffer.

    `pairs` matches each local tensor with its part of the buffer.
    """

    flow: str
    message: Message
    pairs: list[tuple[Tensor, Tensor]]

    @classmethod
    def of(cls, route: Route, buffer: Tensor) -> Packed:
        """Lay out a message's tensors one after another, from the start of the byte `buffer`."""
        *starts, size = route.offsets
        parts = (
            buffer[start : start + view.nbytes].view(view.dtype).view(view.shape)
            for start, view in zip(starts, route.views, strict=True)
        )
        message = Message(route.peer, buffer[:size])
        return cls(route.flow, message, list(zip(route.views, parts, strict=True)))

    def pack(self) -> None:
        """Copy the local tensors into the message's buffer."""
        for view, part in self.pairs:
            part.copy_(view)


def routes(
    flow: str, own: Sequence[Held], peers: Mapping[int, Sequence[Block]], gives: bool
) -> list[Route]:
    """Return the messages that carry a rank's tensor slices, `own`, to or from its `peers`.

    The rank sends if `gives` is true, and otherwise receives. `flow` names the kind of weights or
    gradients in the messages.
    """
    blocks = [held.block for held in own]
    found = []
    for peer, theirs in peers.items():
        shared = overlaps(blocks, theirs) if gives else overlaps(theirs, blocks)
        for message in in_messages(shared, MESSAGE_ELEMENTS):
            held_boxes = ((own[part.given if gives else part.taken], part.box) for part in message)
            views = [held.values[box.slices_in(held.block.box)] for held, box in held_boxes]
            found.append(Route(flow, peer, views))
    return found


def in_planned_order(*flows: Iterable[Route]) -> list[Route]:
    """Merge lists of messages into the order in which they are posted: by peer, then by list."""
    return sorted(chain(*flows), key=attrgetter("peer"))


class Link:
    """The NCCL communicator between the full replicas and their guests."""

    def __init__(self, group: Any) -> None:
        self._group = group

    def connect(self, peers: Iterable[int]) -> None:
        """Connect together with all other ranks. This one exchanges messages with `peers`."""
        self._group.allreduce([torch.zeros(1, device="cuda")], dist.AllreduceOptions()).wait()
        # NCCL blocks the host in the first message between two ranks, so that is sent now.
        peers = sorted(peers)
        sends, receives = ([Message(p, torch.zeros(1, device="cuda")) for p in peers] for _ in "sr")
        if peers:
            self.post(sends, receives).wait()

    def post(self, sends: Sequence[Message] = (), receives: Sequence[Message] = ()) -> Any:
        """Start a batch of messages after the current stream's work, and return its Work."""
        return post_batch(self._group, sends, receives)


class AllAtOnce:
    """A full-TP rank's side of the exchange of weights or gradients with reduced-TP replicas.

    All messages are started in one NCCL batch, and the CPU never waits for them.
    """

    def __init__(self, link: Link, all_routes: Sequence[Route]) -> None:
        self._link = link
        self._packed = [Packed.of(route, buffer_for([route])) for route in all_routes]
        self._messages = [packed.message for packed in self._packed]
        self._work: Any = None

    def send(self) -> None:
        """Start sending a copy of the tensors' current values to the reduced-TP guest replicas."""
        self.wait()
        for packed in self._packed:
            packed.pack()
        self._work = self._link.post(sends=self._messages) if self._messages else None

    def receive(self) -> None:
        """Start receiving all messages into their buffers."""
        self._work = self._link.post(receives=self._messages) if self._messages else None

    def add(self, flow: str) -> None:
        """Add the values received from reduced-TP replicas to the local tensors.

        This may be called several times for the same messages. Ranks that hold the same element add
        the same numbers in the same order, so their copies stay bitwise equal.
        """
        self.wait()
        pairs = (pair for packed in self._packed if packed.flow == flow for pair in packed.pairs)
        for view, part in pairs:
            view.add_(part)

    def wait(self) -> None:
        """Make the current CUDA stream wait for the batch of messages that was started last."""
        if self._work is not None:
            self._work.wait()
            self._work = None


class OneByOne:
    """A reduced-TP rank's side of the exchange of weights or gradients with full-TP replicas.

    The messages pass through a single `buffer`, one at a time.
    """

    def __init__(self, link: Link, all_routes: Sequence[Route], buffer: Tensor) -> None:
        self._link = link
        self._packed = [Packed.of(route, buffer) for route in all_routes]

    def send(self) -> None:
        """Send the values of the local tensor views, one message at a time."""
        for packed in self._packed:
            packed.pack()
            self._link.post(sends=[packed.message]).wait()

    def receive(self) -> None:
        """Overwrite the local tensor views with the received values, one message at a time."""
        for packed in self._packed:
            self._link.post(receives=[packed.message]).wait()
            for view, part in packed.pairs:
                view.copy_(part)


def buffer_for(all_routes: Iterable[Route]) -> Tensor:
    """Allocate a GPU byte buffer that fits the largest message in `all_routes`."""
    size = max((route.offsets[-1] for route in all_routes), default=0)
    return torch.zeros(size, dtype=torch.uint8, device="cuda")
