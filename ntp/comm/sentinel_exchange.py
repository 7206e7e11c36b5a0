"""Messages whose receiver notices a lost peer, also in the middle of one.

Theory of operation. When a connection breaks, gloo wakes the waits for operations that have not
begun. It forgets an operation that is partly through: a wait for that lasts until a timeout of a
minute passes, and severing the group does not wake it (measured with torch 2.13). So no rank here
waits for a long message while it may be on its way. A *mark*, one byte, follows all
that one rank sends to another in an exchange, on the same connection. The receiver waits for the
mark, and all the rest is there when it comes. Messages as short as `WHOLE_BYTES` are written in one
go, like a mark, and have none.

The sender has no such signal. It must wait for what it sent only when it knows otherwise that it
was received, from an answer of the receiver for instance. `ntp.comm.acked_exchange` gives
receipts where there is no answer.

NCCL needs none of this: there an exchange is one group call, and a lost peer ends in an abort of
the communicator.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch

from everstep.ntp.comm.exchange import Message, post
from everstep.ntp.comm.stable_group import StableGroup

MARK_TAG = 1 << 17
"""Added to the tag of an exchange for its marks; tags are below."""

WHOLE_BYTES = 16 * 1024
"""A message of at most so many bytes is taken to arrive as a whole or not at all. A mark behind
each short message too would make a sync a third dearer where messages are small (measured with 12
ranks on 2 cores: 36 instead of 28 ms of processor time)."""


class SentinelExchange:
    """Messages under way, matched as in `ntp.comm.exchange`.

    Both ends must make an exchange of the messages between them, with the same tag. All its
    methods, and making it, raise RuntimeError when a peer's connection breaks. Dropping it ends
    what is under way; the group is of no use afterwards.
    """

    def __init__(
        self,
        group: StableGroup,
        sends: Sequence[Message],
        receives: Sequence[Message],
        tag: int,
    ) -> None:
        assert 0 <= tag < MARK_TAG, tag
        self._marks: list[Any] = []
        self._incoming: list[Any] = []
        self._outgoing: list[Any] = []
        if group.queues:
            self._incoming = post(group, sends, receives, tag)
            return
        byte = torch.zeros(1, dtype=torch.uint8)
        # A mark is posted behind all messages of its connection, and so travels behind them.
        self._incoming += post(group, (), receives, tag)
        self._marks += post(group, (), _marks(receives, byte), tag + MARK_TAG)
        self._outgoing += post(group, sends, (), tag)
        self._outgoing += post(group, _marks(sends, byte), (), tag + MARK_TAG)

    def receive(self) -> None:
        """Wait until everything is received."""
        for works in (self._marks, self._incoming):
            while works:
                works.pop(0).wait()

    def send(self) -> None:
        """Wait until everything is sent: to be called when it is known to be received."""
        while self._outgoing:
            self._outgoing.pop(0).wait()


def _marks(messages: Sequence[Message], byte: torch.Tensor) -> list[Message]:
    peers = dict.fromkeys(m.peer for m in messages if m.tensor.nbytes > WHOLE_BYTES)
    return [Message(peer, byte) for peer in peers]
