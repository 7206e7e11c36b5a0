"""All-to-all exchanges of rows in the forward and backward passes that detect a lost peer.

Gloo's own all-to-all forgets a partly transferred message, so these exchanges use messages with
sentinels (`ntp.uneven.comm.sentinel_exchange`). On NCCL an exchange is one batch, like NCCL's own
all-to-all.

In every exchange each peer sends a message, which is a single byte if the peer has no rows to send.
A peer sends that message only after it has received all of the previous exchange. Once the messages
have arrived, this rank can therefore wait for the previous exchange's sends and release them.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor

from everstep.ntp.common.send_recv import Message
from everstep.ntp.uneven.comm.partial_sums import PartialSums
from everstep.ntp.uneven.comm.sentinel_exchange import SentinelExchange
from everstep.ntp.uneven.comm.stable_group import StableGroup


class AllToAll:
    """This rank's all-to-all exchanges with `peers`, which are ascending ranks of `group`.

    `peers` includes this rank, and every peer lists this rank among its own peers. `sums` records
    checksums of the exchanged values. `midway` is a hook for fault injection that is called during
    an exchange.
    """

    def __init__(
        self, group: StableGroup, peers: Sequence[int], tag: int, sums: PartialSums | None
    ) -> None:
        self.group, self.peers, self._tag, self._sums = group, peers, tag, sums
        self.midway: Callable[[], None] = lambda: None
        self._last: SentinelExchange | None = None

    def start(self, rows: Tensor, sent: Sequence[int], got: Sequence[int]) -> Callable[[], Tensor]:
        """Start sending `sent[i]` consecutive `rows` to peer i and receiving `got[i]` rows from it.

        Returns a function that waits for the incoming rows and returns them in peer order. It must
        be called before the next exchange starts. The backward pass through its result sends the
        gradients back. Both functions raise RuntimeError if a peer is lost.
        """
        given, me = rows.detach().contiguous(), self.group.rank()
        arriving = given.new_empty(sum(got), *given.shape[1:])
        sums = self._sums if given.is_floating_point() else None
        sends, receives = [], []
        for peer, out, into in zip(
            self.peers, given.split(list(sent)), arriving.split(list(got)), strict=True
        ):
            if peer == me:
                into.copy_(out)
            else:
                sends.append(Message(peer, _at_least_one_byte(out)))
                receives.append(Message(peer, _at_least_one_byte(into)))
        if sums is not None:
            sums.gave(given)
        exchange = SentinelExchange(self.group, sends, receives, self._tag)

        def wait() -> Tensor:
            if given.is_floating_point():
                self.midway()
            exchange.receive()
            before, self._last = self._last, exchange
            if before is not None:
                before.send()
            if sums is not None:
                sums.got(arriving)
            return arriving

        def back(gradient: Tensor) -> Tensor:
            return self.start(gradient, got, sent)()

        return lambda: _Arrival.apply(rows, wait, back)  # type: ignore[no-untyped-call]


def _at_least_one_byte(part: Tensor) -> Tensor:
    return part if part.numel() else part.new_zeros(1, dtype=torch.uint8)


class _Arrival(torch.autograd.Function):
    @staticmethod
    def forward(
        ctx: Any, _rows: Tensor, wait: Callable[[], Tensor], back: Callable[[Tensor], Tensor]
    ) -> Tensor:
        ctx.back = back
        # The exchange outlives this pass, so it must not keep the autograd graph alive.
        return wait().detach()

    @staticmethod
    def backward(ctx: Any, *grad_outputs: Tensor) -> tuple[Tensor, None, None]:
        return ctx.back(grad_outputs[0]), None, None
