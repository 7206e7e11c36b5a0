"""Acknowledged point-to-point exchanges that detect a peer lost in the middle of a message.

When a connection breaks, gloo wakes the waits for operations that have not started. It forgets a
partly transferred operation, so a wait for that operation lasts until the timeout. The same happens
to a send that fails at its first byte (measured with torch 2.13). Larger messages are more likely
to be affected. Therefore no rank waits for a message that may still be in transit:

- A one-byte *sentinel* follows each message on the same connection. The receiver waits for the
  sentinel and then for the message, which is complete by then.
- The receiver replies with a one-byte *ack*. The sender waits for the ack and then for its send,
  which is complete by then.
- Nothing confirms an ack, so the receiver never waits for its own.

The receives of sentinel and ack are posted before the message is sent, and a broken connection
wakes them. A batch of messages is therefore finished only when the receivers have finished it.

NCCL needs neither sentinels nor acks. A batch is one group call, and the communicator is aborted
when a peer is lost.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any

import torch

from everstep.ntp.common.send_recv import Message
from everstep.ntp.uneven.comm import tags
from everstep.ntp.uneven.comm.exchange import post
from everstep.ntp.uneven.comm.stable_group import StableGroup


@dataclass(frozen=True, slots=True)
class _Batch:
    """The Work objects of messages that were posted together."""

    arrivals: list[tuple[int, Any, Any]] = field(default_factory=list)
    """For each incoming message, the peer and the pending receives of its sentinel and its data."""
    departures: list[Any] = field(default_factory=list)
    """The operations of the outgoing messages, in the order in which to wait for them."""
    grouped: list[Any] = field(default_factory=list)
    """On NCCL, the Work of the one batched call that replaces `arrivals` and `departures`."""


class AckedExchange:
    """One rank's acknowledged batches of point-to-point messages, finished in posting order.

    Messages are matched as in `ntp.uneven.comm.exchange`. A batch finishes its receives first and
    then its sends, each in the given order. `ntp.uneven.reshard.chunks` describes a deadlock-free
    order of batches.
    """

    def __init__(self, group: StableGroup, tag: int, timeout: timedelta) -> None:
        assert 0 <= tag < tags.ACKED_SENTINEL_OFFSET, tag
        self._group = group
        self._tag = tag
        self._timeout = timeout
        self._byte = torch.zeros(1, dtype=torch.uint8)
        self._batches: deque[_Batch] = deque()

    def post(self, sends: Sequence[Message], receives: Sequence[Message]) -> None:
        """Start a batch of messages. Raises RuntimeError if a peer's connection is broken."""
        batch = _Batch()
        self._batches.append(batch)
        if self._group.queues:
            batch.grouped.extend(post(self._group, sends, receives, self._tag))
            return
        for message in receives:
            arriving = self._receive(message)
            sentinel = self._receive(Message(message.peer, self._byte), tags.ACKED_SENTINEL_OFFSET)
            batch.arrivals.append((message.peer, sentinel, arriving))
        for message in sends:
            # The ack's receive is posted first, so the peer sees it before it has the message.
            ack = self._receive(Message(message.peer, self._byte), tags.ACK_OFFSET)
            leaving = self._send(message)
            sentinel = self._send(Message(message.peer, self._byte), tags.ACKED_SENTINEL_OFFSET)
            batch.departures.extend((ack, leaving, sentinel))

    def finish(self) -> None:
        """Wait until all messages of the oldest batch have been received, in both directions.

        Raises RuntimeError if a peer's connection breaks or the timeout expires.
        """
        batch = self._batches[0]
        for peer, sentinel, message in batch.arrivals:
            sentinel.wait(self._timeout)
            message.wait(self._timeout)
            self._group.send_unawaited(self._byte, peer, self._tag + tags.ACK_OFFSET)
        for work in batch.departures:
            work.wait(self._timeout)
        for work in batch.grouped:
            work.wait()
        self._batches.popleft()

    def abandon(self) -> None:
        """Drop all unfinished operations, so that gloo stops reading and writing their tensors."""
        for batch in self._batches:
            batch.arrivals.clear()
            batch.departures.clear()
            batch.grouped.clear()
        self._batches.clear()

    def _receive(self, message: Message, offset: int = 0) -> Any:
        return self._group.recv([message.tensor], message.peer, self._tag + offset)

    def _send(self, message: Message, offset: int = 0) -> Any:
        return self._group.send([message.tensor], message.peer, self._tag + offset)
