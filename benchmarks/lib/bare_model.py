"""One rank's part of a float32 training step on a CPU, as a workload for benchmarks.

The step uses everstep's model, flat state and data, and torch's AdamW. The caller sums `gradients`
over the replicas. The gradients are then divided by the number of tokens and clipped by their
global norm.
"""

from __future__ import annotations

import math
from datetime import timedelta

import numpy as np
import torch
import torch.distributed as dist
from torch.optim.adamw import adamw

from everstep.ntp.layout.geometry import ParallelLayout, SlotRef, full_layout
from everstep.ntp.uneven.model.binding import tensors_of
from everstep.ntp.uneven.model.layers import build_chunk
from everstep.ntp.uneven.model.slot import Slot
from everstep.ntp.uneven.model.windows import square_norm
from everstep.trainer.config.run import RunConfig
from everstep.trainer.config.schedule import schedule_of
from everstep.trainer.own_loop.data.samples import open_samples
from everstep.trainer.own_loop.model.metadata import model_metadata
from everstep.trainer.own_loop.model.provider import definition_of
from everstep.trainer.own_loop.model.request import request_of
from everstep.trainer.own_loop.step.initial_weights import initialize
from everstep.trainer.own_loop.step.layout_switch import model_numerics
from everstep.trainer.own_loop.step.shard_state import ShardState

CPU = torch.device("cpu")


def layout_of(config: RunConfig) -> ParallelLayout:
    """Return the job's layout without failures."""
    counts = model_metadata(config).counts
    return full_layout(counts, config.parallel.tensor, config.parallel.replicas)


def new_groups(
    degree: int, replicas: int, slot: SlotRef, timeout: timedelta
) -> tuple[dist.ProcessGroup, dist.ProcessGroup]:
    """Return this rank's TP and data-parallel groups. Every rank takes part in creating all
    groups."""
    tensor = [
        dist.new_group([replica * degree + tp_rank for tp_rank in range(degree)], timeout=timeout)
        for replica in range(replicas)
    ]
    data = [
        dist.new_group([replica * degree + tp_rank for replica in range(replicas)], timeout=timeout)
        for tp_rank in range(degree)
    ]
    return tensor[slot.replica], data[slot.slot]


class BareModel:
    """The state, model, data and optimizer of one slot."""

    def __init__(self, config: RunConfig, slot: SlotRef, tensor_group: dist.ProcessGroup) -> None:
        shape, train = model_metadata(config), config.train
        layout = layout_of(config).replica(slot.replica)
        numerics = model_numerics(config)
        self._train = train
        self._group = tensor_group
        self.state = ShardState(shape.tensors, layout, slot.slot, numerics.dtype, CPU)
        initialize(self.state, train.seed, config.model.init_method_std, shape.layers)
        own = Slot.of(layout.shards, slot.slot, tensor_group)
        self._model = build_chunk(definition_of(request_of(config)), numerics, own)
        self.gradients = torch.zeros_like(self.state.master)
        starts = {
            placement.spec.parameter: placement.offset
            for placement in self.state.shards.placements[::-1]
        }
        for name, tensor in tensors_of(self._model).items():
            tensor.data, tensor.grad = (
                flat[starts[name] :][: tensor.numel()].view(tensor.shape)
                for flat in (self.state.master, self.gradients)
            )
        self._data = open_samples(config)
        share, larger = divmod(train.global_batch_size, config.parallel.replicas)
        start = slot.replica * share + min(slot.replica, larger)
        self._samples = range(start, start + share + (slot.replica < larger))
        # Only one slot of a replica adds the replicated tensors to the gradient norm.
        self._counts_replicated = slot.slot == layout.active[0]

    def compute_gradients(self, step: int) -> float:
        """Run forward and backward on this replica's samples of `step`, and return the loss sum."""
        train = self._train
        self.gradients.zero_()
        windows = np.array(list(self._data.read(step, self._samples).values()), np.int64)
        tokens = torch.from_numpy(windows)
        losses = []
        for batch in tokens.split(train.micro_batch_size):
            inputs, labels = batch[:, :-1].contiguous(), batch[:, 1:].contiguous()
            loss = self._model(inputs, None, None, labels=labels).sum()
            loss.backward()
            losses.append(loss.detach())
        return torch.stack(losses).sum(dtype=torch.float64).item()

    def apply_gradients(self, step: int) -> None:
        """Clip the gradients, which the caller has summed over all replicas, and update the
        weights.
        """
        train, shards, gradients = self._train, self.state.shards, self.gradients
        counted = gradients if self._counts_replicated else gradients[: shards.sharded]
        square = square_norm([counted]).reshape(1)
        dist.all_reduce(square, group=self._group)
        tokens = train.global_batch_size * train.seq_length
        mean_norm = math.sqrt(square.item()) / tokens
        clip = min(1.0, train.clip_grad / (mean_norm + 1e-6)) if train.clip_grad else 1.0
        master, first, second = ([flat] for flat in self.state.persistent)
        adamw(
            master,
            [gradients.mul_(clip / tokens)],
            first,
            second,
            [],
            [torch.tensor(float(step))],
            fused=True,
            amsgrad=False,
            beta1=train.adam_beta1,
            beta2=train.adam_beta2,
            lr=schedule_of(train).rate(step),
            weight_decay=train.weight_decay,
            eps=train.adam_epsilon,
            maximize=False,
        )
