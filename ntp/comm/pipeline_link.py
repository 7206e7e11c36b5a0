"""The messages between neighbouring pipeline stages, behind megatron-core's interface.

`Neighbours` exchanges tensors over a stable group. It does not wait for what it sent, as gloo may
not notice a receiver that is lost in the middle of it (see `ntp.comm.marked_exchange`): its owner
does, once it is known to be received.

Known wrong case, guarded here. With two stages the next stage is also the previous one, and
megatron-core's batched exchange posts the messages of both in one order on both sides: activations
meet gradients, silently (two stages, two chunks, no overlap). Here each direction has a tag of its
own, and activations are exchanged before gradients, for backends that match by order.

Pairs of tensors are in the order in which they travel: forward, then backward. So what is sent goes
to the next and to the previous stage, and what comes is from the previous and from the next one.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache
from typing import Any

import torch
from torch import Tensor

from everstep.ntp.comm.exchange import Message
from everstep.ntp.comm.marked_exchange import MarkedExchange
from everstep.ntp.comm.partial_sums import PartialSums
from everstep.ntp.comm.stable_group import StableGroup

FORWARD_TAG = 8
BACKWARD_TAG = 9
TAGS = 16
"""More than any tag of a pipeline's group."""

Pair = tuple[Tensor | None, Tensor | None]


class Neighbours:
    """The stages before and after this one, in the ring of `group`.

    `arrivals` are the samples of each tensor that will come forward, and of each that will come
    backward, in order: to ask the sender would stop the host until its device has caught up.
    `dtype` is that of these tensors. Exchanges that are under way are added to `sent`. `sums` sees
    what is exchanged, if there is one. Stages get each other's messages only if they have the same
    number `order` for the order of their microbatches.
    """

    def __init__(
        self,
        group: StableGroup,
        dtype: torch.dtype,
        arrivals: tuple[Sequence[int], Sequence[int]],
        sent: list[MarkedExchange],
        sums: PartialSums | None,
        order: int,
    ) -> None:
        self.group = group
        self._sums = sums
        self.next = (group.rank() + 1) % group.size()
        self.previous = (group.rank() - 1) % group.size()
        self._dtype = dtype
        self._arrivals = tuple(map(iter, arrivals))
        self._sent = sent
        self._first_tag = order * TAGS

    def exchange(self, sends: Pair, wanted: tuple[bool, bool], shape: Sequence[int]) -> Pair:
        """Send what there is, and return what is wanted: ``[sequence, samples, hidden]``, as
        `shape` but for the samples, or ``[0]`` for an empty microbatch.

        Raises RuntimeError when a neighbour's connection breaks.
        """
        forward, backward = (
            self._room_for(next(samples), shape) if comes else None
            for samples, comes in zip(self._arrivals, wanted, strict=True)
        )
        self._swap(sends, (forward, backward))
        if self._sums is not None:
            for gave in sends:
                if gave is not None:
                    self._sums.gave(gave)
            for got in (forward, backward):
                if got is not None:
                    self._sums.got(got)
        return forward, backward

    def _room_for(self, samples: int, shape: Sequence[int]) -> Tensor:
        size = (shape[0], samples, shape[2]) if samples else (0,)
        device = torch.cuda.current_device()
        return torch.empty(size, requires_grad=True, device=device, dtype=self._dtype)

    def _swap(self, sends: Pair, receives: Pair) -> None:
        under_way = [
            MarkedExchange(
                self.group,
                _messages(to, sent),
                _messages(source, received),
                self._first_tag + tag,
            )
            for to, source, tag, sent, received in (
                (self.next, self.previous, FORWARD_TAG, sends[0], receives[0]),
                (self.previous, self.next, BACKWARD_TAG, sends[1], receives[1]),
            )
        ]
        for exchange in under_way:
            exchange.receive()
        self._sent += under_way


def _messages(peer: int, tensor: Tensor | None) -> list[Message]:
    if tensor is None or not tensor.numel():
        return []
    return [Message(peer, tensor.detach().contiguous())]


@cache
def pipeline_link_class() -> Any:
    """megatron-core's P2PCommunicator by way of `Neighbours`; made on call, as its import is slow.

    It is made of the neighbours, megatron-core's configuration, and the number of chunks.
    """
    from megatron.core.pipeline_parallel.p2p_communication import P2PCommunicator

    class PipelineLink(P2PCommunicator):  # type: ignore[misc]
        def __init__(self, neighbours: Neighbours, config: Any, chunks: int) -> None:
            # Not the parent's: that looks the group up in torch's registry.
            self.pp_group = neighbours.group
            self.next_rank, self.prev_rank = neighbours.next, neighbours.previous
            self.config = config
            self.virtual_pipeline_model_parallel_size = chunks if chunks > 1 else None
            self._neighbours = neighbours

        def _communicate(
            self,
            *,
            tensor_send_next: Tensor | None,
            tensor_send_prev: Tensor | None,
            recv_prev: bool,
            recv_next: bool,
            tensor_shape: Sequence[int],
            wait_on_reqs: bool = True,
        ) -> tuple[Tensor | None, Tensor | None, None]:
            """Tensors received from the previous and from the next stage, where asked for."""
            assert wait_on_reqs, "the schedules are configured not to overlap their exchanges"
            sends, wanted = (tensor_send_next, tensor_send_prev), (recv_prev, recv_next)
            return (*self._neighbours.exchange(sends, wanted, tensor_shape), None)

    return PipelineLink
