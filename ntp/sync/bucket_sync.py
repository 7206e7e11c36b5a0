"""The gradient sync of one bucket: from complete local gradients to sums over all replicas.

`ntp.layout.roles` says who takes part in what. The sync is a generator of five steps, between which
the bytes of other ranks travel:

1. guests send their gradients to their hosts, and each optimizer instance starts a reduce-scatter;
2. a rank adds what came to its own run, and starts the all-reduce with the other instances;
3. the parts of the all-reduce are combined;
4. the sums are complete, and go to guests that have an optimizer, and to the mirrors of experts;
5. these have the sums.

Where there is nothing to do before it, the all-reduce, or the message to a mirror, starts in step
1. Each step waits only for what others do in steps before it.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from everstep.ntp.comm.collectives import all_reduce, reduce_scatter
from everstep.ntp.comm.exchange import Message
from everstep.ntp.comm.sentinel_exchange import SentinelExchange
from everstep.ntp.comm.stable_group import StableGroup
from everstep.ntp.sync.bundles import Bundle
from everstep.ntp.sync.ddp import DdpBucket

TO_HOST_TAG = 2
SUMS_TAG = 3


@dataclass(frozen=True, slots=True)
class BucketSync:
    """What one rank does for one bucket."""

    bucket: DdpBucket
    stage: StableGroup
    instance: StableGroup | None = None
    """The group of the reduce-scatter."""
    copies: StableGroup | None = None
    """The group of the all-reduce."""
    has_guests: bool = False
    """Whether any replica is a guest; the same on all ranks."""
    hosts: Sequence[Bundle] = ()
    guests: Sequence[Bundle] = ()
    mirrors: Sequence[Message] = ()
    """This rank's gradients, for each rank that mirrors its experts."""
    mirrored: Sequence[Message] = ()
    """The gradient buffers of the experts that it mirrors, each with their owner."""
    zeroed: Sequence[Tensor] = ()
    """Gradients of replicated tensors that another slot of the replica contributes."""

    def steps(self, sent: list[SentinelExchange]) -> Iterator[None]:
        """The five steps. Each raises RuntimeError when a peer's connection breaks.

        After the last one this rank has its sums, but others may not have received all that it
        sent, in the exchanges that are added to `sent`.
        """
        if self.zeroed:
            torch._foreach_zero_(list(self.zeroed))
        given = [each.packed() for each in self.hosts]
        taken = [each.empty() for each in self.guests]
        sent.append(pieces := SentinelExchange(self.stage, given, taken, TO_HOST_TAG))
        scatter = reduce_scatter(self.instance, self.bucket.gradients, sent)
        reduction = all_reduce(self.copies, self.bucket.own_gradients, sent)
        next(scatter, None)
        sums = None
        if self.instance is None and not self.has_guests:
            next(reduction, None)
            sums = None if self.copies else self._share(given, taken)
        yield
        next(scatter, None)
        pieces.receive()
        for each, message in zip(self.guests, taken, strict=True):
            each.add(message)
        next(reduction, None)
        yield
        next(reduction, None)
        yield
        next(reduction, None)
        sent.append(sums := sums or self._share(given, taken))
        yield
        sums.receive()
        if self.bucket.part is None:
            for each, message in zip(self.hosts, given, strict=True):
                each.store(message)
            # The answer shows that all has arrived, so the buffers can go now.
            pieces.send()

    def _share(self, given: list[Message], taken: list[Message]) -> SentinelExchange:
        """Start to pass the sums on. That of a piece comes back only after all of the piece has
        left, so it may take its place."""
        sends, receives = list(self.mirrors), list(self.mirrored)
        if self.bucket.part is None:
            sends += [each.packed(buffer) for each, buffer in zip(self.guests, taken, strict=True)]
            receives += given
        return SentinelExchange(self.stage, sends, receives, SUMS_TAG)
