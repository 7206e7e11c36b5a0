"""Point-to-point messages, and the functions that start an exchange of them.

The messages of an exchange are matched by sender, receiver and tag, in the order in which both
sides list them. Both sides derive that order from the same plan. All messages are posted before any
wait, so no communication pattern can deadlock. `ntp.comm.sentinel_exchange` and
`ntp.comm.acked_exchange` add waits that detect a lost peer.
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
    """Start all messages, and return the Works to wait for.

    On gloo the receives come first, then the sends. On NCCL one Work covers all messages. Raises
    RuntimeError if a peer's connection is broken.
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
    """Start messages as one batch in an NCCL group, and return the Work to wait for."""
    # NCCL runs messages in order. Without a batch, two ranks that both receive first would
    # deadlock.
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
