"""Collectives between data-parallel replicas, overlapped with computation.

A reduction is a generator, and data moves between its steps. The first step does not wait, and each
later step waits only for the other ranks' previous step. On NCCL these functions use the library's
collectives, and no step blocks, because a wait only orders streams.

All functions take a flat, contiguous tensor, and raise RuntimeError if a peer's connection breaks.
When a function ends, other ranks may not have received all that this rank sent. The exchanges that
may be unfinished are appended to `sent`.

On gloo the collectives are built from point-to-point messages. In an all-reduce each rank owns a
slice of the tensor. It receives the other ranks' contributions to that slice, adds them to its own
in rank order, and replies with the sum. A small tensor is a single slice that the group's first
rank owns. `ntp.uneven.comm.star` uses the same star topology, but blocks.

The table shows the extra CPU time of all ranks for an all-reduce of 1.6 MB per TP slot, with 3
replicas x TP4 on 2 cores. The step takes 155 ms of CPU time without the all-reduce.

    buckets per step             1      2      4
    gloo's asynchronous ring   +23    +38    +57  ms
    one slice per rank         +24    +36    +64
    a single slice (star)      +14    +16    +31
    the blocking star          +18

The ring runs in gloo's own thread and needs no work from the training thread. But each of its
2(n-1) dependent rounds wakes gloo's thread, which competes with the backward pass. The ring also
cannot be guarded against a peer that is lost in the middle of a message (see
`ntp.uneven.comm.sentinel_exchange`).

Letting the owner add and reply during the backward pass, after each bucket launch, was no faster
than doing so at the end. It would also make the backward pass wait for other replicas (see
`ntp.uneven.sync.grad_sync`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

import torch
from torch import Tensor
from torch._C._distributed_c10d import AllgatherOptions, ReduceScatterOptions

from everstep.ntp.common.send_recv import Message
from everstep.ntp.uneven.comm import gloo, tags
from everstep.ntp.uneven.comm.sentinel_exchange import SentinelExchange
from everstep.ntp.uneven.comm.stable_group import StableGroup


def reduce_scatter(
    group: StableGroup | None, tensor: Tensor, sent: list[SentinelExchange]
) -> Iterator[None]:
    """Reduce-scatter `tensor` in place, leaving the sum in this rank's slice of the tensor.

    This generator yields once while data is in transit. It does nothing if `group` is None.
    """
    if group is None:
        return
    own, others = _slices(group, tensor)
    if group.queues:
        work = group.reduce_scatter_single(own, tensor, ReduceScatterOptions())
        yield
        work.wait()
        return
    parts = [Message(other.peer, torch.empty_like(own)) for other in others]
    sent.append(exchange := SentinelExchange(group, others, parts, tags.REDUCE_SCATTER))
    yield
    exchange.receive()
    for part in parts:
        own += part.tensor


def all_gather(
    group: StableGroup, tensor: Tensor, sent: list[SentinelExchange]
) -> Callable[[], object]:
    """Start filling `tensor` with each rank's equal slice, and return a function that waits."""
    own, others = _slices(group, tensor)
    if group.queues:
        return group.all_gather_single(tensor, own, AllgatherOptions()).wait  # type: ignore[no-any-return]
    sends = [Message(other.peer, own) for other in others]
    sent.append(exchange := SentinelExchange(group, sends, others, tags.ALL_GATHER))
    return exchange.receive


def _slices(group: StableGroup, tensor: Tensor) -> tuple[Tensor, list[Message]]:
    """Split `tensor` evenly over `group`, and return this rank's slice and the other slices.

    Each other slice is a message for its rank. On NCCL no messages are needed, so the list is
    empty.
    """
    slices, me = tensor.view(group.size(), -1), group.rank()
    others = [] if group.queues else [rank for rank in range(len(slices)) if rank != me]
    return slices[me], [Message(rank, slices[rank]) for rank in others]


def all_reduce(
    group: StableGroup | None, tensor: Tensor, sent: list[SentinelExchange]
) -> Iterator[None]:
    """All-reduce `tensor` in place, with a bitwise identical result on all ranks.

    This generator yields twice while data is in transit. It does nothing if `group` is None.
    """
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
    slices = [tensor] if is_small else list(tensor.tensor_split(group.size()))
    of_others = [Message(rank, slices[rank]) for rank in others if rank < len(slices)]
    own = slices[me] if me < len(slices) else tensor[:0]

    parts = [Message(rank, torch.empty_like(own)) for rank in others if me < len(slices)]
    given = SentinelExchange(group, of_others, parts, tags.ALL_REDUCE_INPUT)
    yield
    given.receive()
    for part in parts:
        own += part.tensor
    # A sum arrives only after the whole contribution was sent, so it may overwrite that buffer.
    sums = [Message(part.peer, own) for part in parts]
    answer = SentinelExchange(group, sums, of_others, tags.ALL_REDUCE_RESULT)
    sent.append(answer)
    yield
    answer.receive()
    given.send()
