"""Carries weights to the guests of Megatron's loop, and their gradients back.

The ranks of a pipeline stage, whole ones and guests, share one NCCL communicator, on which they
only send and receive. NCCL has no tags, so messages are posted in one planned order:

- A whole rank posts all its messages of one direction in one batch, and continues to train. With
  CUDA_DEVICE_MAX_CONNECTIONS=1, a second batch would wait at the head of the GPU's only queue.
- A guest's rank handles one message at a time, in ascending order of its peers.

So the lowest whole rank that is not done is always the one that its guests are at, and no cycle of
waits can form. A guest also needs a buffer for only one message.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from datetime import timedelta
from itertools import accumulate, chain
from operator import attrgetter
from typing import Any, Final, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor

from everstep.ntp.comm.exchange import Message, post_batch
from everstep.ntp.layout.guest_routes import Block, in_messages, pieces

MESSAGE_ELEMENTS: Final = 1 << 26
ALIGNMENT: Final = 16


class Held(NamedTuple):
    """A block, and a view of this rank's `values` of it."""

    block: Block
    values: Tensor


class Route(NamedTuple):
    """A message of a `flow` to or from `peer`, with the `views` that it has the values of."""

    flow: str
    peer: int
    views: list[Tensor]

    @property
    def offsets(self) -> list[int]:
        """The byte at which each view begins, and the size of the message."""
        sizes = (-(-view.nbytes // ALIGNMENT) * ALIGNMENT for view in self.views)
        return list(accumulate(sizes, initial=0))


class Packed(NamedTuple):
    """A route with its buffer: the `message`, and the part of it that goes with each view."""

    flow: str
    message: Message
    pairs: list[tuple[Tensor, Tensor]]

    @classmethod
    def of(cls, route: Route, buffer: Tensor) -> Packed:
        """Lay the route out at the start of a buffer of bytes."""
        *starts, size = route.offsets
        parts = (
            buffer[start : start + view.nbytes].view(view.dtype).view(view.shape)
            for start, view in zip(starts, route.views, strict=True)
        )
        message = Message(route.peer, buffer[:size])
        return cls(route.flow, message, list(zip(route.views, parts, strict=True)))

    def pack(self) -> None:
        """Copy the views into the message."""
        for view, part in self.pairs:
            part.copy_(view)


def routes(
    flow: str, own: Sequence[Held], peers: Mapping[int, Sequence[Block]], gives: bool
) -> list[Route]:
    """The messages of a rank that `gives` or takes its `own` blocks of a flow."""
    blocks, found = [each.block for each in own], []
    for peer, theirs in peers.items():
        shared = pieces(blocks, theirs) if gives else pieces(theirs, blocks)
        for message in in_messages(shared, MESSAGE_ELEMENTS):
            held = ((own[each.given if gives else each.taken], each.box) for each in message)
            views = [it.values[box.slices_in(it.block.box)] for it, box in held]
            found.append(Route(flow, peer, views))
    return found


def in_planned_order(*flows: Iterable[Route]) -> list[Route]:
    """The messages of flows that travel together: by peer, and for each peer flow after flow."""
    return sorted(chain(*flows), key=attrgetter("peer"))


class Link:
    """The communicator of a stage. All `size` ranks make it together, each with its `peers`."""

    def __init__(self, store: dist.Store, rank: int, size: int, peers: Iterable[int]) -> None:
        options = dist.ProcessGroupNCCL.Options()
        # The health monitor ends a wait that is too long, and knows whom to blame.
        options._timeout = timedelta(days=365)
        group: Any = dist.ProcessGroupNCCL(store, rank, size, options)
        self._group = group
        group.allreduce([torch.zeros(1, device="cuda")], dist.AllreduceOptions()).wait()
        # NCCL blocks the host in the first message between two ranks, so that is sent now.
        peers = sorted(peers)
        sends, receives = ([Message(p, torch.zeros(1, device="cuda")) for p in peers] for _ in "sr")
        if peers:
            self.post(sends, receives).wait()

    def post(self, sends: Sequence[Message] = (), receives: Sequence[Message] = ()) -> Any:
        """Start a batch behind the current stream; returns the work to wait for."""
        return post_batch(self._group, sends, receives)


class AllAtOnce:
    """Flows that travel together, on a whole rank. Nothing in it makes the host wait."""

    def __init__(self, link: Link, all_routes: Sequence[Route]) -> None:
        self._link = link
        self._packed = [Packed.of(each, buffer_for([each])) for each in all_routes]
        self._messages = [each.message for each in self._packed]
        self._work: Any = None

    def send(self) -> None:
        """Start to send a copy of the values as they are now."""
        self.wait()
        for each in self._packed:
            each.pack()
        self._work = self._link.post(sends=self._messages) if self._messages else None

    def receive(self) -> None:
        """Start to receive."""
        self._work = self._link.post(receives=self._messages) if self._messages else None

    def add(self, flow: str, factor: Tensor | None = None) -> None:
        """Add what was received of a flow, times `factor`, to the values. It can be added again.

        All copies of an element add the same numbers in the same order, so their bits stay equal.
        """
        self.wait()
        for view, part in (pair for it in self._packed if it.flow == flow for pair in it.pairs):
            if factor is None:
                view.add_(part)
            else:
                view.addcmul_(part, factor)

    def wait(self) -> None:
        """Make the current stream wait for what was started."""
        if self._work is not None:
            self._work.wait()
            self._work = None


class OneByOne:
    """Flows that travel together, on a guest's rank. They share the `buffer` of one message."""

    def __init__(self, link: Link, all_routes: Sequence[Route], buffer: Tensor) -> None:
        self._link, self._packed = link, [Packed.of(each, buffer) for each in all_routes]

    def send(self) -> None:
        """Send the values."""
        for each in self._packed:
            each.pack()
            self._link.post(sends=[each.message]).wait()

    def receive(self) -> None:
        """Overwrite the values with what arrives."""
        for each in self._packed:
            self._link.post(receives=[each.message]).wait()
            for view, part in each.pairs:
                view.copy_(part)


def buffer_for(all_routes: Iterable[Route]) -> Tensor:
    """A buffer into which any one of these messages fits."""
    size = max((each.offsets[-1] for each in all_routes), default=0)
    return torch.zeros(size, dtype=torch.uint8, device="cuda")
