"""The messages between neighbouring pipeline stages, behind megatron-core's interface.

`Neighbours` exchanges tensors over a stable group. It does not wait for what it sent, as gloo may
not notice a receiver that is lost in the middle of it (see `ntp.comm.sentinel_exchange`): its owner
does, once it is known to be received. The interleaved schedule also waits for what it receives only
when it needs that, so messages travel while the stage computes (`overlap_p2p_comm`).

Known wrong case, guarded here. With two stages the next stage is also the previous one, and
megatron-core's batched exchange posts the messages of both in one order on both sides: activations
meet gradients, silently (two stages, two chunks, no overlap). Here each direction has a tag of its
own, and activations are exchanged before gradients, for backends that match by order.

Pairs of tensors are in the order in which they travel: forward, then backward. So what is sent goes
to the next and to the previous stage, and what comes is from the previous and from the next one.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import cache, partial
from types import SimpleNamespace
from typing import Any

import torch
from torch import Tensor

from everstep.ntp.comm.exchange import Message
from everstep.ntp.comm.partial_sums import PartialSums
from everstep.ntp.comm.sentinel_exchange import SentinelExchange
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
        sent: list[SentinelExchange],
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

    def start(
        self, sends: Pair, wanted: tuple[bool, bool], shape: Sequence[int]
    ) -> tuple[Pair, Callable[[], None]]:
        """Start to send what there is, and to receive what is wanted: ``[sequence, samples,
        hidden]``, as `shape` but for the samples, or ``[0]`` for an empty microbatch.

        Returns these tensors, and a function that waits until they have arrived. Both functions
        raise RuntimeError when a neighbour's connection breaks.
        """
        forward, backward = (
            self._room_for(next(samples), shape) if comes else None
            for samples, comes in zip(self._arrivals, wanted, strict=True)
        )
        first = len(self._sent)
        self._swap(sends, (forward, backward))
        for gave in sends:
            if gave is not None and self._sums is not None:
                self._sums.gave(gave)
        coming = [each for each in (forward, backward) if each is not None]
        return (forward, backward), partial(self._wait, self._sent[first:], coming)

    def finish(self) -> None:
        """Have the GPU wait for all exchanges: a schedule does not wait for its last sends."""
        self._wait(self._sent, [])

    def _wait(self, exchanges: Sequence[SentinelExchange], coming: list[Tensor]) -> None:
        for exchange in exchanges:
            exchange.receive()
        # A schedule may wait more than once for the same exchange.
        while coming and self._sums is not None:
            self._sums.got(coming.pop(0))

    def _room_for(self, samples: int, shape: Sequence[int]) -> Tensor:
        size = (shape[0], samples, shape[2]) if samples else (0,)
        device = torch.cuda.current_device()
        return torch.empty(size, requires_grad=True, device=device, dtype=self._dtype)

    def _swap(self, sends: Pair, receives: Pair) -> None:
        self._sent += [
            SentinelExchange(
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
        ) -> tuple[Tensor | None, Tensor | None, dict[str, Any] | None]:
            """Tensors from the previous and from the next stage, where asked for, and what to wait
            for if they have not arrived yet."""
            sends, wanted = (tensor_send_next, tensor_send_prev), (recv_prev, recv_next)
            received, wait = self._neighbours.start(sends, wanted, tensor_shape)
            if wait_on_reqs:
                wait()
                return *received, None
            names = ["recv_prev"] * recv_prev + ["recv_next"] * recv_next
            # Over NCCL, one wait ends the sends too and frees their tensors.
            if not names:
                names = ["send_prev" if tensor_send_next is None else "send_next"]
            return *received, dict.fromkeys(names, SimpleNamespace(wait=wait))

    return PipelineLink
