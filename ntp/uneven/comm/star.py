"""A blocking all-reduce of a small tensor on gloo, through the group's first rank.

Gloo's ring has 2(n-1) dependent rounds, which cost milliseconds each on a busy host. Here the first
rank adds the other ranks' contributions in rank order, and sends the sum back.

No rank waits for a message that may be partly transferred, because gloo would forget that message
if the connection broke (`ntp.uneven.comm.sentinel_exchange`). A sentinel follows each long
contribution or sum, and the sender waits for its send only when a reply shows that it arrived. The
reply to a contribution is the sum. The reply to a sum is the receiver's contribution to the next
all-reduce. The sum may be in transit until then, so it is sent from a copy. This holds for short
sums too, because gloo also forgets a send that fails at its first byte.

This module does not use `SentinelExchange`, which would report each wait to the group's observer.
Here the observer sees a single wait for the whole all-reduce.
"""

from __future__ import annotations

from collections.abc import Iterable
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist

from everstep.ntp.uneven.comm import tags
from everstep.ntp.uneven.comm.sentinel_exchange import WHOLE_BYTES

SENTINEL_OFFSET = 2
"""The offset from a message's tag to that of the sentinel message that reveals a lost peer."""


def star_all_reduce(
    group: Any, tensor: torch.Tensor, operation: Any, timeout: timedelta, unanswered: list[Any]
) -> None:
    """All-reduce a contiguous `tensor` in place over `group`, a gloo process group.

    `timeout` limits the wait for each message. Rank 0 stores its unfinished sends in the list
    `unanswered`, and waits for them in the next all-reduce. Raises RuntimeError if a peer is lost.
    """
    size, rank = group.size(), group.rank()
    if size == 1:
        return
    # Sums use the tag after that of the contributions.
    # The tag depends on the size, so ranks that disagree on the size hang and get reported.
    # With equal tags, gloo would abort the receiving process.
    tag = tags.STAR + 2 * SENTINEL_OFFSET * (tensor.numel() % tags.STAR)
    long = tensor.numel() * tensor.element_size() > WHOLE_BYTES
    if rank:
        # The sum arrives only after the whole contribution was sent, so it may overwrite it.
        # Its receive is posted first, so that rank 0's send can leave at once.
        total = _receive(group, tensor, 0, tag + 1, long)
        given = _send(group, tensor, 0, tag, long)
        _wait(total, timeout)
        _wait(given, timeout)
        return
    parts = [torch.empty_like(tensor) for _ in range(size - 1)]
    pending = [_receive(group, part, peer, tag, long) for peer, part in enumerate(parts, 1)]
    for works, part in zip(pending, parts, strict=True):
        _wait(works, timeout)
        if operation == dist.ReduceOp.MAX:
            torch.maximum(tensor, part, out=tensor)
        else:
            assert operation == dist.ReduceOp.SUM, operation
            tensor += part
    _wait(unanswered, timeout)
    unanswered.clear()
    answer = tensor.clone()
    for peer in range(1, size):
        unanswered += _send(group, answer, peer, tag + 1, long)


def _send(group: Any, tensor: torch.Tensor, peer: int, tag: int, with_sentinel: bool) -> list[Any]:
    works = [group.send([tensor], peer, tag)]
    if with_sentinel:
        works.append(group.send([_sentinel()], peer, tag + SENTINEL_OFFSET))
    return works


def _receive(
    group: Any, tensor: torch.Tensor, peer: int, tag: int, with_sentinel: bool
) -> list[Any]:
    """Start receiving `tensor`, and return the Work objects in the order in which to wait for them.

    With `with_sentinel`, the first Work is for the one-byte marker that follows the tensor.
    """
    works = [group.recv([tensor], peer, tag)]
    if with_sentinel:
        works.insert(0, group.recv([_sentinel()], peer, tag + SENTINEL_OFFSET))
    return works


def _sentinel() -> torch.Tensor:
    return torch.zeros(1, dtype=torch.uint8)


def _wait(works: Iterable[Any], timeout: timedelta) -> None:
    for work in works:
        work.wait(timeout)
