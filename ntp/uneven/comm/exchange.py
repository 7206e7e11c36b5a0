"""Starts an exchange of point-to-point messages, on gloo or NCCL.

The messages of an exchange are matched by sender, receiver and tag, in the order in which both
sides list them. Both sides derive that order from the same plan. All messages are posted before any
wait, so no communication pattern can deadlock. `ntp.uneven.comm.sentinel_exchange` and
`ntp.uneven.comm.acked_exchange` add waits that detect a lost peer.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from everstep.ntp.common.send_recv import Message, post_batch
from everstep.ntp.uneven.comm.stable_group import StableGroup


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
