"""Point-to-point messages, which NCCL sends and receives in batches."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import torch


@dataclass(frozen=True, slots=True)
class Message:
    """A contiguous tensor to or from `peer` (a rank of the group)."""

    peer: int
    tensor: torch.Tensor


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
