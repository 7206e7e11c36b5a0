"""Forward and backward of a step's microbatches through the pipeline stages of one replica.

The schedules are megatron-core's: one-forward-one-backward, and the interleaved one where a stage
has several chunks. They communicate through `ntp.comm.pipeline_link`, on a stable group, so that
stages keep their connections in recoveries that leave their replica whole. A stage waits for its
sent messages in the next step, whose beginning proves that all were received. Until then its
ForwardBackward must stay alive: the sends end with it. `ntp.layout.micro_batches` has the order of
the microbatches.

The sequence is padded to a multiple of the degree where it is cut (sequence parallelism). Padding
comes last and attention is causal, so no token sees it; its losses are dropped, so it has no
gradient.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, cast

import torch
import torch.distributed as dist
import torch.nn.functional as functional
from torch import Tensor, nn

from everstep.ntp.comm.exchange import Message
from everstep.ntp.comm.partial_sums import PartialSums
from everstep.ntp.comm.pipeline_link import Neighbours, pipeline_link_class
from everstep.ntp.comm.sentinel_exchange import SentinelExchange
from everstep.ntp.comm.stable_group import StableGroup
from everstep.ntp.layout.micro_batches import arrivals, group_size
from everstep.ntp.model.context_parallel import ContextParallel
from everstep.ntp.model.sequences import Packing, Sequences
from everstep.ntp.model.slot import Slot

TIED_TAG = 10


@dataclass(frozen=True, slots=True)
class MicroBatch:
    """Token ids and labels, int64, ``[batch, sequence]``, and a factor for their losses. Passes
    with a loss of their own have other inputs. One of factor 0 is a *filler*, which a replica runs
    as others of its team have more microbatches; nothing of it counts.

    Without a `packing` each sequence is one document, with a loss on every label. `keys` has a
    number for each sample, from which its dropout masks follow.
    """

    inputs: Any
    labels: Any
    factor: float = 1.0
    packing: Packing | None = None
    keys: Sequence[int] = ()


class ForwardBackward:
    """Runs microbatches through the chunks of this stage.

    `pipeline` has one rank per stage; None where there is a single stage. `tensor_group` is that of
    this slot's stage. `sums` sees what stages exchange, if there is one.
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
        """The step, and the samples before it, for a loss function of the user's."""
        self.counts: Any = 0.0
        """What a loss function of the user's has counted in the newest run: its tokens, the sum
        and the count of each metric, and last the ids that are outside the vocabulary."""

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
        """Accumulate the gradients of all microbatches; returns this stage's sum of token losses.

        Gradients are those of the loss times `scale`. There may be no microbatches, on all stages.
        `batches` gives the microbatches from the first, once for each chunk; `sizes` are their
        numbers of samples, `length` is that of the sequence. The sum is 0 on all stages but the
        last. It is a float64 on the device, which nobody waits for here.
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
            # It is called with the loss, and with a tensor of one.
            chunk.config.grad_scale_func = (  # type: ignore[union-attr]
                None if scale == 1.0 else lambda loss: loss * scale
            )
        return self._scheduled(batches, sizes, length, self._pipeline)

    def evaluate(
        self, batches: Callable[[], Iterator[MicroBatch]], sizes: Sequence[int], length: int
    ) -> Tensor:
        """This stage's sum of token losses, in float64 and without gradients; else as `run`.

        When it returns, all stages have received what was sent to them.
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
                return self._sum(each.sum(dtype=torch.float64) for each in losses)
        finally:
            for chunk in self._chunks:
                chunk.train()

    def sum_tied(self, gradient: Tensor) -> None:
        """Replace a contiguous `gradient` of the first and of the last stage by the sum of both.

        A sum of two is the same bits on both sides, whichever comes first.
        """
        pipeline = self._pipeline
        if pipeline is None or pipeline.rank() not in (0, pipeline.size() - 1):
            return
        peer = pipeline.size() - 1 - pipeline.rank()
        # The sum takes the gradient's place, which may still be on its way.
        mine, theirs = gradient.clone(), torch.empty_like(gradient)
        exchange = SentinelExchange(
            pipeline, [Message(peer, mine)], [Message(peer, theirs)], TIED_TAG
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
        # A multiplication by 1 would be a step of backward too.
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
        """Losses ``[batch, sequence]`` where the chunk has the output layer, else hidden states."""
        length = batch.inputs.shape[1]
        inputs, labels = batch.inputs, batch.labels
        # Padding by nothing would copy, and cutting nothing off is a step of backward too.
        if padding := self._padded(length) - length:
            inputs, labels = (functional.pad(each, (0, padding)) for each in (inputs, labels))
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
        # Most are 1, and a multiplication would be a step of backward too.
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
        # Nothing comes to the first chunk of the model, and nothing back to its last one.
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
        """What megatron-core's schedules call: the chunk's output, and how to make a loss of it."""
        batch = next(batches, None)
        precision = None if torch.is_grad_enabled() else torch.float64

        def sum_losses(losses: Tensor) -> tuple[Tensor, Tensor, Tensor]:
            total = losses.sum(dtype=precision)
            return total, torch.tensor(losses.numel(), dtype=torch.int), total.detach()

        if batch is None:
            return torch.zeros(0, device=self._device, requires_grad=True).clone(), sum_losses
        return self._pass(model, batch), sum_losses
