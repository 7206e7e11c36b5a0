"""What a rank exchanges of a bucket with the ranks of a replica that has another layout."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from everstep.ntp.comm.exchange import Message
from everstep.ntp.layout.buckets import part_boxes
from everstep.ntp.layout.geometry import ParallelLayout, SlotRef
from everstep.ntp.layout.optimizer_shards import OptimizerShard
from everstep.ntp.layout.ranges import common
from everstep.ntp.layout.roles import Roles
from everstep.ntp.model.local_shards import common_views
from everstep.ntp.sync.ddp import DdpBucket


@dataclass(frozen=True, slots=True)
class Bundle:
    """Views of a buffer that travel as one message to or from `peer`, a rank of the stage."""

    peer: int
    views: Sequence[Tensor]

    def empty(self) -> Message:
        """A message with an uninitialized buffer."""
        return Message(self.peer, self.views[0].new_empty(sum(map(Tensor.numel, self.views))))

    def packed(self, out: Message | None = None) -> Message:
        """A message with the values: a single contiguous view itself, or a copy (into `out`)."""
        if self._is_in_place:
            return Message(self.peer, self.views[0].view(-1))
        message = out or self.empty()
        torch._foreach_copy_(self._parts(message), list(self.views))
        return message

    def store(self, message: Message) -> None:
        """Write a message to the views, unless it is their own memory."""
        if message.tensor.data_ptr() != self.views[0].data_ptr():
            torch._foreach_copy_(list(self.views), self._parts(message))

    def add(self, message: Message) -> None:
        """Add a message to the views."""
        torch._foreach_add_(list(self.views), self._parts(message))

    @property
    def _is_in_place(self) -> bool:
        return len(self.views) == 1 and self.views[0].is_contiguous()

    def _parts(self, message: Message) -> list[Tensor]:
        parts = message.tensor.split([view.numel() for view in self.views])
        return [part.view(view.shape) for part, view in zip(parts, self.views, strict=True)]


@dataclass(frozen=True, slots=True)
class Peers:
    """The replicas of a `layout` with their `roles`, as the slot `own` sees them. `ranks` are those
    of the stage's group."""

    layout: ParallelLayout
    roles: Roles
    own: SlotRef
    ranks: Mapping[SlotRef, int]

    @property
    def is_guest(self) -> bool:
        """Whether this rank's replica is in no optimizer instance."""
        return self.own.replica in self.roles.guests

    def bundles(self, bucket: DdpBucket, buffer: Tensor, turn: int) -> list[Bundle]:
        """The messages of one of a bucket's buffers: those of a guest with each rank of its host
        that has some of its elements, or those of such a rank with its guests."""
        others = list(self._others(turn))
        own = list(bucket.blocks(buffer, None if self.is_guest else bucket.part)) if others else []
        found = []
        for replica, part in others:
            theirs = self.layout.replica(replica)
            for slot in theirs.active:
                if any(
                    common(theirs.shards.owned(axis, slot), bucket.shards.owned(axis, bucket.slot))
                    for axis in {spec.axis for spec in bucket.specs if spec.axis}
                ):
                    boxes = part_boxes([bucket.specs], theirs.shards, slot, part)
                    rank = self.ranks[SlotRef(replica, slot)]
                    found.append(Bundle(rank, common_views([own], boxes)))
        return [each for each in found if each.views]

    def _others(self, turn: int) -> Iterator[tuple[int, OptimizerShard | None]]:
        roles, replica = self.roles, self.own.replica
        if self.is_guest:
            host = roles.host_of(replica, turn)
            yield from (
                (each, OptimizerShard(number, len(host))) for number, each in enumerate(host)
            )
        else:
            yield from ((e, None) for e in roles.guests if replica in roles.host_of(e, turn))
