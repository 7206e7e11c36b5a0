"""The collectives between replicas, which travel while the rank computes.

A reduction is a generator, between whose steps the bytes of other ranks travel. A step waits only
for what others do in the step before it, and the first one does not wait. On NCCL these are the
library's collectives, and no step waits, as waiting only orders streams.

All take a flat, contiguous tensor, and raise RuntimeError when a peer's connection breaks. At their
end others may not have received all that this rank sent, in the exchanges that are added to `sent`.

Over gloo they are made of messages. In an all-reduce each rank owns a share of the tensor: it
receives the other ranks' parts of that share, adds them to its own in order of rank, and answers
with the sum. Small tensors are one share, owned by the first rank of the group, as in
`ntp.comm.star`, which is the same star but blocks. Measured for the all-reduce of 1.6 MB a slot, 3
replicas x TP4 on 2 cores: processor time of all ranks in a step that takes 155 ms of it otherwise.

    buckets a step               1      2      4
    gloo's asynchronous ring   +23    +38    +57  ms
    a share for each rank      +24    +36    +64
    one share, a star          +14    +16    +31
    the star that blocks       +18

The ring runs in gloo's own thread and so needs no work of the training thread, but its 2(n-1)
dependent rounds wake that thread as often, in competition with backward; and it cannot be guarded
against a peer that is lost in the middle of a message (see `ntp.comm.sentinel_exchange`). Letting
the owner add and answer within backward, whenever it has launched another bucket, was no faster
than at its end; and it would make backward wait for other replicas (see `ntp.sync.grad_sync`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

import torch
from torch import Tensor
from torch._C._distributed_c10d import AllgatherOptions, ReduceScatterOptions

from everstep.ntp.comm import gloo
from everstep.ntp.comm.exchange import Message
from everstep.ntp.comm.sentinel_exchange import SentinelExchange
from everstep.ntp.comm.stable_group import StableGroup

PART_TAG = 4
SUM_TAG = 5
SCATTER_TAG = 7
GATHER_TAG = 8


def reduce_scatter(
    group: StableGroup | None, tensor: Tensor, sent: list[SentinelExchange]
) -> Iterator[None]:
    """Sum this rank's equal run of `tensor` over `group`, if any, in place and in two steps."""
    if group is None:
        return
    own, others = _runs(group, tensor)
    if group.queues:
        work = group.reduce_scatter_single(own, tensor, ReduceScatterOptions())
        yield
        work.wait()
        return
    parts = [Message(each.peer, torch.empty_like(own)) for each in others]
    sent.append(exchange := SentinelExchange(group, others, parts, SCATTER_TAG))
    yield
    exchange.receive()
    for part in parts:
        own += part.tensor


def all_gather(
    group: StableGroup, tensor: Tensor, sent: list[SentinelExchange]
) -> Callable[[], object]:
    """Start to fill `tensor` with each rank's equal run of it; returns how to wait for that."""
    own, others = _runs(group, tensor)
    if group.queues:
        return group.all_gather_single(tensor, own, AllgatherOptions()).wait  # type: ignore[no-any-return]
    sends = [Message(each.peer, own) for each in others]
    sent.append(exchange := SentinelExchange(group, sends, others, GATHER_TAG))
    return exchange.receive


def _runs(group: StableGroup, tensor: Tensor) -> tuple[Tensor, list[Message]]:
    """This rank's run, and over gloo those of the others."""
    runs, me = tensor.view(group.size(), -1), group.rank()
    others = [] if group.queues else [rank for rank in range(len(runs)) if rank != me]
    return runs[me], [Message(rank, runs[rank]) for rank in others]


def all_reduce(
    group: StableGroup | None, tensor: Tensor, sent: list[SentinelExchange]
) -> Iterator[None]:
    """Sum `tensor` over `group`, if any, in place and in three steps. All get the same bits."""
    if group is None:
        return
    if group.queues:
        work = group.allreduce([tensor])
        yield
        yield
        work.wait()
        return
    me, others = group.rank(), [rank for rank in range(group.size()) if rank != group.rank()]
    is_small = tensor.nbytes * len(others) <= gloo.STAR_LIMIT_BYTES
    shares = [tensor] if is_small else list(tensor.tensor_split(group.size()))
    of_others = [Message(rank, shares[rank]) for rank in others if rank < len(shares)]
    own = shares[me] if me < len(shares) else tensor[:0]

    parts = [Message(rank, torch.empty_like(own)) for rank in others if me < len(shares)]
    given = SentinelExchange(group, of_others, parts, PART_TAG)
    yield
    given.receive()
    for part in parts:
        own += part.tensor
    # A sum comes back only after all of the part has left, so it may take its place.
    sums = [Message(part.peer, own) for part in parts]
    answer = SentinelExchange(group, sums, of_others, SUM_TAG)
    sent.append(answer)
    yield
    answer.receive()
    given.send()
