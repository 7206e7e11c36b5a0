"""One rank's share of a megatron-core training step, without any of the runtime around it.

It is put together from the parts that a worker of everstep uses (the same model, flat buffers, Adam
and data), so that a comparison measures the runtime and nothing else. Gradients are summed over
tokens and divided by their number in the optimizer. They are clipped by their global norm, which
is all-reduced over the tensor-parallel group, as Megatron does: after gradient sync every replica
has the same gradients, so no other group need be asked.
"""

from __future__ import annotations

import math
from collections.abc import Callable

import numpy as np
import torch
import torch.distributed as dist

from everstep.ntp.layout.geometry import ParallelLayout, SlotRef, full_layout
from everstep.ntp.model.binding import bind_parameters
from everstep.ntp.model.layers import build_chunk
from everstep.ntp.model.slot import Slot
from everstep.ntp.model.windows import square_norm
from everstep.trainer.config.run import RunConfig
from everstep.trainer.config.schedule import schedule_of
from everstep.trainer.data.samples import open_samples
from everstep.trainer.model.described import described
from everstep.trainer.model.provider import definition_of
from everstep.trainer.model.request import request_of
from everstep.trainer.step.initial_weights import initialize
from everstep.trainer.step.layout_switch import model_numerics
from everstep.trainer.step.optim import Adam, adam_settings
from everstep.trainer.step.shard_state import ShardState

CPU = torch.device("cpu")


def layout_of(config: RunConfig) -> ParallelLayout:
    """The job at full strength."""
    counts = described(config).counts
    return full_layout(counts, config.parallel.tensor, config.parallel.replicas)


class BareModel:
    """State, model, data and optimizer of one slot."""

    def __init__(
        self,
        config: RunConfig,
        slot: SlotRef,
        tensor_group: dist.ProcessGroup,
        accumulated: Callable[[str], None] | None = None,
        device: torch.device = CPU,
    ) -> None:
        shape, train = described(config), config.train
        layout = layout_of(config).replica(slot.replica)
        numerics = model_numerics(config)
        self._train = train
        self._group = tensor_group
        self.state = ShardState(shape.tensors, layout, slot.slot, numerics.dtype, device)
        initialize(self.state, train.seed, config.model.init_method_std, shape.layers)
        own = Slot.of(layout.shards, slot.slot, tensor_group)
        self._model = build_chunk(definition_of(request_of(config)), numerics, own)
        bind_parameters(
            [self._model],
            self.state.shards,
            self.state.parameters,
            self.state.gradients,
            accumulated,
        )
        self._adam = Adam(self.state, adam_settings(train))
        self._data = open_samples(config)
        share, larger = divmod(train.global_batch_size, config.parallel.replicas)
        start = slot.replica * share + min(slot.replica, larger)
        self._samples = range(start, start + share + (slot.replica < larger))
        # One slot of a replica counts what all of its slots hold.
        self._counts_replicated = slot.slot == layout.active[0]

    @property
    def passes(self) -> int:
        """Backward passes of a step."""
        return -(-len(self._samples) // self._train.micro_batch_size)

    def compute_gradients(self, step: int) -> float:
        """Forward and backward of this replica's samples of `step`; returns the sum of losses."""
        train = self._train
        self.state.gradients.zero_()
        windows = np.stack(list(self._data.read(step, self._samples).values())).astype("int64")
        tokens = torch.from_numpy(windows).to(self.state.gradients.device)
        losses = []
        for batch in tokens.split(train.micro_batch_size):
            inputs, labels = batch[:, :-1].contiguous(), batch[:, 1:].contiguous()
            loss = self._model(inputs, None, None, labels=labels).sum()
            loss.backward()
            losses.append(loss.detach())
        return torch.stack(losses).sum(dtype=torch.float64).item()

    def apply_gradients(self, step: int) -> None:
        """Clip the gradients, which are summed over all replicas by now, and update."""
        train, shards, gradients = self._train, self.state.shards, self.state.gradients
        counted = gradients if self._counts_replicated else gradients[: shards.sharded]
        square = square_norm([counted]).reshape(1)
        dist.all_reduce(square, group=self._group)
        tokens = train.global_batch_size * train.seq_length
        mean_norm = math.sqrt(square.item()) / tokens
        clip = min(1.0, train.clip_grad / (mean_norm + 1e-6)) if train.clip_grad else 1.0
        rate = schedule_of(train).rate(step)
        self._adam.update(step, rate, clip / tokens)
