"""The messages in which a rank exchanges a bucket with a replica that has a different layout."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from everstep.ntp.common.send_recv import Message
from everstep.ntp.layout.geometry import ParallelLayout, SlotRef
from everstep.ntp.layout.optimizer_shards import OptimizerShard
from everstep.ntp.layout.ranges import common
from everstep.ntp.layout.roles import Roles
from everstep.ntp.uneven.layout.buckets import part_boxes
from everstep.ntp.uneven.model.local_shards import common_views
from everstep.ntp.uneven.sync.ddp import DdpBucket


@dataclass(frozen=True, slots=True)
class Bundle:
    """The slices of a gradient or parameter buffer that travel as one message to or from `peer`.

    `peer` is a rank in the process group of this pipeline stage.
    """

    peer: int
    views: Sequence[Tensor]

    def empty(self) -> Message:
        """Allocate an uninitialized message with as many elements as the tensors in `views`."""
        return Message(self.peer, self.views[0].new_empty(sum(map(Tensor.numel, self.views))))

    def packed(self, out: Message | None = None) -> Message:
        """Pack the tensors in `views` into one message, reusing `out` if it is given.

        A single contiguous tensor is used directly, without a copy.
        """
        if self._is_in_place:
            return Message(self.peer, self.views[0].view(-1))
        message = out or self.empty()
        torch._foreach_copy_(self._parts(message), list(self.views))
        return message

    def store(self, message: Message) -> None:
        """Copy a received message into the tensors in `views`, unless it was received in place."""
        if message.tensor.data_ptr() != self.views[0].data_ptr():
            torch._foreach_copy_(list(self.views), self._parts(message))

    def add(self, message: Message) -> None:
        """Add the values of a received message to the local tensors in `views`."""
        torch._foreach_add_(list(self.views), self._parts(message))

    @property
    def _is_in_place(self) -> bool:
        return len(self.views) == 1 and self.views[0].is_contiguous()

    def _parts(self, message: Message) -> list[Tensor]:
        parts = message.tensor.split([view.numel() for view in self.views])
        return [part.view(view.shape) for part, view in zip(parts, self.views, strict=True)]


@dataclass(frozen=True, slots=True)
class Peers:
    """The directory of the ranks with which one rank exchanges gradients and parameters.

    `own` is this rank's replica and TP rank. `layout` has the shards of all replicas, and `roles`
    says which replicas join the data-parallel collectives. `ranks` maps each (replica, TP rank)
    pair to its rank in the pipeline stage's process group.
    """

    layout: ParallelLayout
    roles: Roles
    own: SlotRef
    ranks: Mapping[SlotRef, int]

    @property
    def is_guest(self) -> bool:
        """Whether this replica sends its gradients to others instead of joining collectives."""
        return self.own.replica in self.roles.guests

    def bundles(self, bucket: DdpBucket, buffer: Tensor, turn: int) -> list[Bundle]:
        """Return this rank's point-to-point messages for a bucket's gradients or parameters.

        A replica outside the data-parallel collectives, such as a reduced-TP one, exchanges the
        bucket with one optimizer instance. There is a message for each pair of ranks on the two
        sides that hold some of the same elements.
        """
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
        return [bundle for bundle in found if bundle.views]

    def _others(self, turn: int) -> Iterator[tuple[int, OptimizerShard | None]]:
        roles, replica = self.roles, self.own.replica
        if self.is_guest:
            host = roles.host_of(replica, turn)
            yield from (
                (member, OptimizerShard(number, len(host))) for number, member in enumerate(host)
            )
        else:
            yield from (
                (guest, None) for guest in roles.guests if replica in roles.host_of(guest, turn)
            )
