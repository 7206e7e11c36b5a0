"""Runs the forward and backward passes of a step through the pipeline stages of one replica.

The schedules are megatron-core's: 1F1B, or the interleaved schedule if a stage has several chunks.
They communicate through `ntp.uneven.comm.pipeline_link` on a stable group, so stages keep their
connections in recoveries that do not affect their replica. A stage waits for its sends only in the
next step, whose start proves that all were received. Its ForwardBackward must stay alive until
then, because it owns the pending sends. `layout.micro_batches` defines the order of the
microbatches.

With sequence parallelism, the sequence is padded to a multiple of the TP degree. Padding comes last
and attention is causal, so no token attends to it. Its losses are dropped, so it has no gradient.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, cast

import torch
import torch.distributed as dist
import torch.nn.functional as functional
from torch import Tensor, nn

from everstep.ntp.common.send_recv import Message
from everstep.ntp.uneven.comm import tags
from everstep.ntp.uneven.comm.partial_sums import PartialSums
from everstep.ntp.uneven.comm.pipeline_link import Neighbours, pipeline_link_class
from everstep.ntp.uneven.comm.sentinel_exchange import SentinelExchange
from everstep.ntp.uneven.comm.stable_group import StableGroup
from everstep.ntp.uneven.layout.micro_batches import arrivals, group_size
from everstep.ntp.uneven.model.context_parallel import ContextParallel
from everstep.ntp.uneven.model.sequences import Packing, Sequences
from everstep.ntp.uneven.model.slot import Slot


@dataclass(frozen=True, slots=True)
class MicroBatch:
    """The inputs and labels of one microbatch."""

    inputs: Any
    """Token ids, int64 ``[batch, sequence]`` like the labels. With a custom loss function, the
    inputs may be anything."""
    labels: Any
    factor: float = 1.0
    """The weight of the microbatch's losses. With 0, this is a dummy microbatch, which a replica
    runs because others in its EP group have more microbatches, and which contributes nothing."""
    packing: Packing | None = None
    """The document boundaries. With None, each sequence is one document, and every label has a
    loss."""
    keys: Sequence[int] = ()
    """One number per sample, from which its dropout masks are derived."""


class ForwardBackward:
    """The runner of microbatches through the model chunks of this pipeline stage.

    `pipeline` has one rank per stage, or is None with a single stage. `tensor_group` is the TP
    group of this stage. `sums`, if given, records a checksum of each tensor that this stage sends,
    which helps to find the rank that caused a wrong result.
    """

    def __init__(
        self,
        chunks: Sequence[nn.Module],
        tensor_group: StableGroup,
        pipeline: StableGroup | None,
        device: torch.device,
        sums: PartialSums | None = None,
    ) -> None:
        self._chunks = list(chunks)
        self._scale = 1.0
        self._sums = sums
        self._tensor_group = tensor_group
        self._pipeline = pipeline
        self._device = device
        self._sent: list[SentinelExchange] = []
        self.position = 0, 0
        """The step number and the samples consumed before it, for a custom loss function."""
        self.counts: Any = 0.0
        """The totals of a custom loss function in the latest run: its tokens, the sum and count of
        each metric, and finally the number of ids outside the vocabulary."""

    @property
    def _context(self) -> ContextParallel | None:
        # A training stage with another sequence length replaces it.
        return cast(Slot, self._chunks[0].slot).context

    def run(
        self,
        batches: Callable[[], Iterator[MicroBatch]],
        sizes: Sequence[int],
        length: int,
        scale: float = 1.0,
    ) -> Tensor:
        """Accumulate the gradients of all microbatches, and return this stage's summed loss.

        The loss is multiplied by `scale` for the backward pass. `batches` is called once per
        virtual stage, and yields all microbatches each time. `sizes` has the number of samples in
        each microbatch. If it is empty on one pipeline stage, it must be empty on all. `length` is
        the sequence length.

        The sum of token losses is 0 on all stages but the last. It is a float64 tensor on the GPU,
        and this method does not wait for it.
        """
        self._begin()
        self._scale = scale
        for chunk in self._chunks:
            cast(Slot, chunk.slot).length = self._context.length if self._context else length
        if self._pipeline is None:
            (model,) = self._chunks
            return self._sum(self._one(model, batch, scale) for batch in batches())
        if not sizes:
            return self._sum(())
        for chunk in self._chunks:
            # The schedule calls this with the loss, and with a tensor that holds 1.
            chunk.config.grad_scale_func = (  # type: ignore[union-attr]
                None if scale == 1.0 else lambda loss: loss * scale
            )
        return self._scheduled(batches, sizes, length, self._pipeline)

    def evaluate(
        self, batches: Callable[[], Iterator[MicroBatch]], sizes: Sequence[int], length: int
    ) -> Tensor:
        """Return this stage's sum of token losses in float64, like `run` but without gradients.

        When this method returns, all stages have received their messages.
        """
        self._begin()
        for chunk in self._chunks:
            chunk.eval()
        try:
            with torch.no_grad():
                if self._pipeline is not None:
                    if not sizes:
                        return self._sum(())
                    loss = self._scheduled(batches, sizes, length, self._pipeline, trains=False)
                    dist.all_reduce(torch.zeros(1, device=self._device), group=self._pipeline)
                    return loss
                (model,) = self._chunks
                losses = (self._pass(model, batch) for batch in batches())
                return self._sum(token_losses.sum(dtype=torch.float64) for token_losses in losses)
        finally:
            for chunk in self._chunks:
                chunk.train()

    def sum_tied(self, gradient: Tensor) -> None:
        """Sum the contiguous `gradient` of a tied weight over the first and last stage, in place.

        A sum of two terms is bitwise identical on both stages, whatever their order.
        """
        pipeline = self._pipeline
        if pipeline is None or pipeline.rank() not in (0, pipeline.size() - 1):
            return
        peer = pipeline.size() - 1 - pipeline.rank()
        # Send a copy, because the sum overwrites the gradient while the send may be in flight.
        mine, theirs = gradient.clone(), torch.empty_like(gradient)
        exchange = SentinelExchange(
            pipeline, [Message(peer, mine)], [Message(peer, theirs)], tags.TIED_EMBEDDINGS
        )
        exchange.receive()
        gradient += theirs
        self._sent.append(exchange)

    def _begin(self) -> None:
        self.counts = 0.0
        for chunk in self._chunks:
            chunk.begin_run()  # type: ignore[operator]
        while self._sent:
            self._sent.pop(0).send()

    def _sum(self, losses: Iterable[Tensor]) -> Tensor:
        total = torch.zeros((), dtype=torch.float64, device=self._device)
        for loss in losses:
            total += loss
        return total

    def _one(self, model: nn.Module, batch: MicroBatch, scale: float) -> Tensor:
        loss = self._pass(model, batch).sum()
        # A multiplication by 1 would add an operation to the backward pass.
        (loss if scale == 1.0 else loss * scale).backward()
        return loss.detach()

    def _pass(self, model: nn.Module, batch: MicroBatch) -> Tensor:
        slot, packing = cast(Slot, model.slot), batch.packing
        if packing is not None:
            length = batch.inputs.shape[1]
            packing = packing.padded(self._padded(length) - length)
        keys = batch.keys if model.training else ()
        slot.sequences = Sequences(packing, keys, self._context, self._device)
        slot.loss_scale = self._scale if batch.factor else 0.0
        return self._forward(model, batch)

    def _forward(self, model: nn.Module, batch: MicroBatch) -> Tensor:
        """Return the losses ``[batch, sequence]`` in the last chunk, else hidden states."""
        length = batch.inputs.shape[1]
        inputs, labels = batch.inputs, batch.labels
        # Empty padding would still copy, and an empty slice would add a backward operation.
        if padding := self._padded(length) - length:
            inputs, labels = (functional.pad(ids, (0, padding)) for ids in (inputs, labels))
        has_output = model.chunk.has_output  # type: ignore[union-attr]
        packing = cast(Slot, model.slot).sequences.packing
        positions, learned = (packing.positions, packing.learned) if packing else (None, None)
        # Attention needs no mask: it is causal, and finds the documents in the slot.
        output: Tensor = model(
            inputs, positions, None, labels=labels if has_output else None, loss_mask=learned
        )
        if has_output and learned is not None:
            output = output * learned
        if has_output and padding:
            output = output[:, :length]
        # Most factors are 1, and a multiplication would add an operation to the backward pass.
        return output * batch.factor if has_output and batch.factor != 1.0 else output

    def _padded(self, length: int) -> int:
        config: Any = self._chunks[0].config
        degree = self._tensor_group.size() if config.sequence_parallel and not self._context else 1
        return -(-length // degree) * degree

    def _scheduled(
        self,
        batches: Callable[[], Iterator[MicroBatch]],
        sizes: Sequence[int],
        length: int,
        pipeline: StableGroup,
        trains: bool = True,
    ) -> Tensor:
        from megatron.core.pipeline_parallel import schedules
        from megatron.core.process_groups_config import ProcessGroupCollection

        config: Any = self._chunks[0].config
        chunks, stages, stage = len(self._chunks), pipeline.size(), pipeline.rank()
        group = stages
        if chunks > 1:
            group = group_size(len(sizes), stages)
            sizes = [*sizes, *[0] * (stages - len(sizes))]
        # The model's first chunk receives no activations, and its last chunk no gradients.
        coming = (
            arrivals(sizes, group, chunks - (stage == 0)),
            arrivals(sizes, group, chunks - (stage == stages - 1)),
        )
        neighbours = Neighbours(
            pipeline, config.pipeline_dtype, coming, self._sent, self._sums, group - stages
        )
        link = pipeline_link_class()(neighbours, config, chunks)
        alone = dist.ProcessGroup(0, 1)  # type: ignore[call-arg]
        arguments: dict[str, Any] = {
            "forward_step_func": self._forward_step,
            "num_microbatches": len(sizes),
            "forward_only": not trains,
            "seq_length": self._context.padded if self._context else self._padded(length),
            "micro_batch_size": sizes[0],
            "p2p_communicator": link,
            "pg_collection": ProcessGroupCollection(
                tp=self._tensor_group, cp=alone, embd=None, pos_embd=None, pp=pipeline, dp_cp=alone
            ),
        }
        if chunks == 1:
            # Only the interleaved schedule can overlap its messages.
            config.overlap_p2p_comm = False
            run = schedules.forward_backward_pipelining_without_interleaving
            losses = run(model=self._chunks[0], data_iterator=batches(), **arguments)
        else:
            for model in self._chunks:
                model.config.virtual_pipeline_model_parallel_size = chunks  # type: ignore[union-attr]
                model.config.microbatch_group_size_per_vp_stage = group  # type: ignore[union-attr]
            run = schedules.forward_backward_pipelining_with_interleaving
            iterators = [batches() for _ in self._chunks]
            losses = run(model=self._chunks, data_iterator=iterators, **arguments)
        neighbours.finish()
        return self._sum(losses)

    def _forward_step(self, batches: Iterator[MicroBatch], model: nn.Module) -> tuple[Tensor, Any]:
        """Return a chunk's output and its loss function, as megatron-core's schedules expect."""
        batch = next(batches, None)
        precision = None if torch.is_grad_enabled() else torch.float64

        def sum_losses(losses: Tensor) -> tuple[Tensor, Tensor, Tensor]:
            total = losses.sum(dtype=precision)
            return total, torch.tensor(losses.numel(), dtype=torch.int), total.detach()

        if batch is None:
            return torch.zeros(0, device=self._device, requires_grad=True).clone(), sum_losses
        return self._pass(model, batch), sum_losses
