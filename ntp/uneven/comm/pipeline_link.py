"""Point-to-point messages between adjacent pipeline stages, with megatron-core's interface.

`Neighbours` exchanges tensors over a stable group. It does not wait for its sends, because gloo may
not notice a receiver that is lost in the middle of a message (see
`ntp.uneven.comm.sentinel_exchange`). The caller waits for the sends once they are known to have
arrived. The interleaved schedule also waits for a receive only when it needs the tensor, so
messages overlap with computation (`overlap_p2p_comm`).

This module avoids a known bug. With two stages the next stage is also the previous one, and
megatron-core's batched exchange posts both directions in the same order on both sides. Activations
and gradients are then silently swapped (two stages, two chunks, no overlap). Here each direction
has its own tag, and activations are exchanged before gradients for backends that match by order.

A pair of tensors is always (forward, backward). A pair of sends thus goes to the next and the
previous stage, and a pair of receives comes from the previous and the next stage.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import cache, partial
from types import SimpleNamespace
from typing import Any

import torch
from torch import Tensor

from everstep.ntp.common.send_recv import Message
from everstep.ntp.uneven.comm import tags
from everstep.ntp.uneven.comm.partial_sums import PartialSums
from everstep.ntp.uneven.comm.sentinel_exchange import SentinelExchange
from everstep.ntp.uneven.comm.stable_group import StableGroup

Pair = tuple[Tensor | None, Tensor | None]


class Neighbours:
    """A connection to the previous and the next stage of the pipeline `group`, treated as a ring.

    - `dtype` is the type of the incoming tensors.
    - `arrivals` lists the number of samples in each incoming forward tensor, and in each incoming
      backward tensor. Asking the sender would block the host until its GPU has caught up.
    - `sent` collects the exchanges that are in progress.
    - `sums`, if given, records checksums of the exchanged tensors.
    - `order` identifies the order of the microbatches. Stages receive each other's messages only if
      their `order` is equal.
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
        self._first_tag = order * tags.PER_MICROBATCH_ORDER

    def start(
        self, sends: Pair, wanted: tuple[bool, bool], shape: Sequence[int]
    ) -> tuple[Pair, Callable[[], None]]:
        """Start sending and receiving activations and gradients between adjacent pipeline stages.

        `sends` has the outgoing tensors, and `wanted` says which tensors to receive. A received
        tensor has the shape ``[sequence, samples, hidden]``, with sequence and hidden size from
        `shape`. For an empty microbatch the shape is ``[0]``.

        Returns the receive buffers, and a function that waits until they are filled. This method
        and that function raise RuntimeError if a neighbor's connection breaks.
        """
        forward, backward = (
            self._receive_buffer(next(samples), shape) if comes else None
            for samples, comes in zip(self._arrivals, wanted, strict=True)
        )
        first = len(self._sent)
        self._swap(sends, (forward, backward))
        for outgoing in sends:
            if outgoing is not None and self._sums is not None:
                self._sums.gave(outgoing)
        coming = [tensor for tensor in (forward, backward) if tensor is not None]
        return (forward, backward), partial(self._wait, self._sent[first:], coming)

    def finish(self) -> None:
        """Make the GPU wait for all exchanges, as pipeline schedules never await the last sends."""
        self._wait(self._sent, [])

    def _wait(self, exchanges: Sequence[SentinelExchange], coming: list[Tensor]) -> None:
        for exchange in exchanges:
            exchange.receive()
        # A schedule may wait more than once for the same exchange.
        while coming and self._sums is not None:
            self._sums.got(coming.pop(0))

    def _receive_buffer(self, samples: int, shape: Sequence[int]) -> Tensor:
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
                (self.next, self.previous, tags.PIPELINE_FORWARD, sends[0], receives[0]),
                (self.previous, self.next, tags.PIPELINE_BACKWARD, sends[1], receives[1]),
            )
        ]


def _messages(peer: int, tensor: Tensor | None) -> list[Message]:
    if tensor is None or not tensor.numel():
        return []
    return [Message(peer, tensor.detach().contiguous())]


@cache
def pipeline_link_class() -> Any:
    """Return a subclass of megatron-core's P2PCommunicator that communicates through `Neighbours`.

    The class is defined on the first call, because importing megatron-core is slow. Its constructor
    takes the neighbors, megatron-core's configuration, and the number of model chunks.
    """
    from megatron.core.pipeline_parallel.p2p_communication import P2PCommunicator

    class PipelineLink(P2PCommunicator):  # type: ignore[misc]
        def __init__(self, neighbours: Neighbours, config: Any, chunks: int) -> None:
            # The parent's constructor is skipped, as it looks the group up in torch's registry.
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
            """Exchange tensors with the previous and the next stage.

            Returns the two received tensors, where requested, and the requests to wait for if they
            have not arrived yet.
            """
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
