"""Messages between pairs of ranks, and how an exchange of them is started.

Messages of one exchange are matched by sender, receiver and tag, in the order in which both sides
list them; both derive that order from the same plan. Everything is posted before anything is waited
for, so an exchange cannot deadlock whatever the pattern. `ntp.comm.sentinel_exchange` and
`ntp.comm.acked_exchange` add how to wait for one whose peers may be lost.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import torch

from everstep.ntp.comm.stable_group import StableGroup


@dataclass(frozen=True, slots=True)
class Message:
    """A contiguous tensor to or from `peer` (a rank of the group)."""

    peer: int
    tensor: torch.Tensor


def post(
    group: StableGroup, sends: Sequence[Message], receives: Sequence[Message], tag: int
) -> list[Any]:
    """Start all messages; returns the works to wait for: receives, then sends, or one for all.

    Raises RuntimeError when a peer's connection is broken.
    """
    if not group.queues:
        works = [group.recv([m.tensor], m.peer, tag) for m in receives]
        return works + [group.send([m.tensor], m.peer, tag) for m in sends]
    if not receives and not sends:
        return []
    return [post_batch(group, sends, receives, tag)]


def post_batch(
    group: Any, sends: Sequence[Message], receives: Sequence[Message], tag: int = 0
) -> Any:
    """Start messages in a group of NCCL; returns the work to wait for."""
    # NCCL runs messages in order, and would deadlock on two ranks that both receive first, unless
    # they are one batch.
    group._start_coalescing()
    try:
        for message in receives:
            group.recv([message.tensor], message.peer, tag)
        for message in sends:
            group.send([message.tensor], message.peer, tag)
    finally:
        # A batch that stays open would swallow all later operations of this thread.
        batch = group._end_coalescing()
    return batch
