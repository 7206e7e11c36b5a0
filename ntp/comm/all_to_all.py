"""All-to-all exchanges of rows within forward and backward, which notice a lost peer.

gloo's own all-to-all forgets a message that is partly through, so these are marked messages
(`ntp.comm.sentinel_exchange`); over NCCL they are one batch, as its all-to-all is. Every exchange
has a message from each partner, a byte if there is nothing to say. A partner sends it only when it
has all of the exchange before: so that is when the sends of that one are waited for, and let go of.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor

from everstep.ntp.comm.exchange import Message
from everstep.ntp.comm.partial_sums import PartialSums
from everstep.ntp.comm.sentinel_exchange import SentinelExchange
from everstep.ntp.comm.stable_group import StableGroup


class AllToAll:
    """Exchanges of this rank with `peers` in `group`, ascending, of which it is one; each of them
    has this rank among its own. `sums` sees the numbers that travel.

    `midway` is called while an exchange is under way: injected faults strike there.
    """

    def __init__(
        self, group: StableGroup, peers: Sequence[int], tag: int, sums: PartialSums | None
    ) -> None:
        self.group, self.peers, self._tag, self._sums = group, peers, tag, sums
        self.midway: Callable[[], None] = lambda: None
        self._last: SentinelExchange | None = None

    def start(self, rows: Tensor, sent: Sequence[int], got: Sequence[int]) -> Callable[[], Tensor]:
        """Send each peer so many of the `rows`, in their order, and receive so many from each.

        Returns what waits for these, and gives them in the same order; backward through it sends
        their gradients the way back. It must be called before the next exchange starts. Both raise
        RuntimeError when a peer is lost.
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
                sends.append(Message(peer, _something(out)))
                receives.append(Message(peer, _something(into)))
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


def _something(part: Tensor) -> Tensor:
    return part if part.numel() else part.new_zeros(1, dtype=torch.uint8)


class _Arrival(torch.autograd.Function):
    @staticmethod
    def forward(
        ctx: Any, _rows: Tensor, wait: Callable[[], Tensor], back: Callable[[Tensor], Tensor]
    ) -> Tensor:
        ctx.back = back
        # The exchange is kept beyond this pass, and must not keep its graph.
        return wait().detach()

    @staticmethod
    def backward(ctx: Any, *grad_outputs: Tensor) -> tuple[Tensor, None, None]:
        return ctx.back(grad_outputs[0]), None, None
