"""Point-to-point exchanges whose receiver detects a lost peer, even in the middle of a message.

When a connection breaks, gloo wakes the waits for operations that have not started. It forgets a
partly transferred operation. A wait for that operation lasts until a one-minute timeout expires,
and aborting the group does not wake it (measured with torch 2.13).

Therefore no rank waits for a long message that may still be in transit. A one-byte *sentinel*
follows everything that one rank sends to another in an exchange, on the same connection. The
receiver waits for the sentinel, and by then all messages have arrived. Messages of at most
`WHOLE_BYTES` are written in one piece, like a sentinel, and need none.

The sender has no such signal. It may wait for its sends only when it knows that they were received,
for example from the receiver's reply. `ntp.uneven.comm.acked_exchange` adds acks for exchanges that
have no reply.

NCCL needs no sentinels. An exchange is one group call, and the communicator is aborted when a peer
is lost.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch

from everstep.ntp.common.send_recv import Message
from everstep.ntp.uneven.comm import tags
from everstep.ntp.uneven.comm.exchange import post
from everstep.ntp.uneven.comm.stable_group import StableGroup

WHOLE_BYTES = 16 * 1024
"""The size up to which a message is assumed to arrive completely or not at all. Guarding such
messages with extra sentinel messages would make their gradient sync a third more expensive (36
instead of 28 ms of CPU time, measured with 12 ranks on 2 cores)."""


class SentinelExchange:
    """An exchange of messages in progress, which are matched as in `ntp.uneven.comm.exchange`.

    Both ends must create an exchange of the messages between them, with the same tag. The
    constructor and all methods raise RuntimeError if a peer's connection breaks. Dropping the
    exchange cancels its unfinished messages, which leaves the group unusable.
    """

    def __init__(
        self,
        group: StableGroup,
        sends: Sequence[Message],
        receives: Sequence[Message],
        tag: int,
    ) -> None:
        assert 0 <= tag < tags.SENTINEL_OFFSET, tag
        self._sentinels: list[Any] = []
        self._incoming: list[Any] = []
        self._outgoing: list[Any] = []
        if group.queues:
            self._incoming = post(group, sends, receives, tag)
            return
        byte = torch.zeros(1, dtype=torch.uint8)
        # A sentinel is posted after all messages of its connection, so it arrives after them.
        self._incoming += post(group, (), receives, tag)
        self._sentinels += post(group, (), _sentinels(receives, byte), tag + tags.SENTINEL_OFFSET)
        self._outgoing += post(group, sends, (), tag)
        self._outgoing += post(group, _sentinels(sends, byte), (), tag + tags.SENTINEL_OFFSET)

    def receive(self) -> None:
        """Wait until all incoming messages have arrived."""
        for works in (self._sentinels, self._incoming):
            while works:
                works.pop(0).wait()

    def send(self) -> None:
        """Wait for this exchange's sends. The caller must already know that they were received."""
        while self._outgoing:
            self._outgoing.pop(0).wait()


def _sentinels(messages: Sequence[Message], byte: torch.Tensor) -> list[Message]:
    peers = dict.fromkeys(m.peer for m in messages if m.tensor.nbytes > WHOLE_BYTES)
    return [Message(peer, byte) for peer in peers]
