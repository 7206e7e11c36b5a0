"""The gradient sync of one DDP bucket, from complete local gradients to sums over all replicas.

Replicas with the same layout form optimizer instances, and reduce their gradients in collectives.
Any other replica, usually one with a reduced TP degree, is a *guest* (`ntp.layout.roles`). The sync
is a generator of five steps, and data moves between the steps:

1. Each guest sends its gradients to an optimizer instance, and each instance starts a
   reduce-scatter.
2. Each rank adds the received gradients to its shard, and starts the all-reduce across instances.
3. The contributions to the all-reduce are added up.
4. The complete sums are sent to guests that have an optimizer, and to ranks that keep a backup of
   experts.
5. Those ranks receive the sums.

The all-reduce, or the message to a backup, already starts in step 1 if no other work must precede
it. Each step waits only for earlier steps of other ranks.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from everstep.ntp.common.send_recv import Message
from everstep.ntp.uneven.comm import tags
from everstep.ntp.uneven.comm.collectives import all_reduce, reduce_scatter
from everstep.ntp.uneven.comm.sentinel_exchange import SentinelExchange
from everstep.ntp.uneven.comm.stable_group import StableGroup
from everstep.ntp.uneven.sync.bundles import Bundle
from everstep.ntp.uneven.sync.ddp import DdpBucket


@dataclass(frozen=True, slots=True)
class BucketSync:
    """One rank's part in the gradient sync of one bucket."""

    bucket: DdpBucket
    stage: StableGroup
    instance: StableGroup | None = None
    """The group of this rank's distributed optimizer instance, which reduce-scatters the bucket."""
    copies: StableGroup | None = None
    """The group of the ranks that hold the same optimizer shard, which all-reduces that shard."""
    has_guests: bool = False
    """Whether any replica is a guest, which sends its gradients to other replicas instead of
    joining their collectives. The value is the same on all ranks."""
    hosts: Sequence[Bundle] = ()
    guests: Sequence[Bundle] = ()
    mirrors: Sequence[Message] = ()
    """This rank's gradients, for each rank that keeps a backup copy (mirror) of its experts."""
    mirrored: Sequence[Message] = ()
    """The gradient buffers of the experts that this rank backs up, each with its owner's rank."""
    zeroed: Sequence[Tensor] = ()
    """The gradients of replicated tensors that this rank zeroes, because another TP rank of the
    replica contributes them."""

    def steps(self, sent: list[SentinelExchange]) -> Iterator[None]:
        """Sum a bucket's gradients over all replicas, as a generator that runs in five phases.

        After the last phase this rank has its summed gradients, but its own sends may still be in
        transit. Those exchanges are appended to `sent`. Raises RuntimeError if a connection breaks.
        """
        if self.zeroed:
            torch._foreach_zero_(list(self.zeroed))
        given = [bundle.packed() for bundle in self.hosts]
        taken = [bundle.empty() for bundle in self.guests]
        sent.append(to_hosts := SentinelExchange(self.stage, given, taken, tags.GUEST_GRADIENTS))
        scatter = reduce_scatter(self.instance, self.bucket.gradients, sent)
        reduction = all_reduce(self.copies, self.bucket.own_gradients, sent)
        next(scatter, None)
        sums = None
        if self.instance is None and not self.has_guests:
            next(reduction, None)
            sums = None if self.copies else self._send_sums(given, taken)
        yield
        next(scatter, None)
        to_hosts.receive()
        for bundle, message in zip(self.guests, taken, strict=True):
            bundle.add(message)
        next(reduction, None)
        yield
        next(reduction, None)
        yield
        next(reduction, None)
        sent.append(sums := sums or self._send_sums(given, taken))
        yield
        sums.receive()
        if self.bucket.part is None:
            for bundle, message in zip(self.hosts, given, strict=True):
                bundle.store(message)
            # The reply shows that all sends have arrived, so their buffers can be released.
            to_hosts.send()

    def _send_sums(self, given: list[Message], taken: list[Message]) -> SentinelExchange:
        """Start sending the summed gradients to ranks that took no part in the reduction.

        These ranks keep backups of experts, or belong to a replica with different TP shards. Such a
        replica gets the sums only after it has sent all its own gradients, so it receives them into
        its send buffer.
        """
        sends, receives = list(self.mirrors), list(self.mirrored)
        if self.bucket.part is None:
            sends += [
                bundle.packed(buffer) for bundle, buffer in zip(self.guests, taken, strict=True)
            ]
            receives += given
        return SentinelExchange(self.stage, sends, receives, tags.GRADIENT_SUMS)
