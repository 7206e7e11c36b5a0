"""One TP rank's training state in the current parallel layout, and in the next while resharding."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property

import torch
from torch import Tensor, nn

from everstep.elastic.protocol.data_order import data_step
from everstep.elastic.protocol.frozen_plan import OwnLoopPlan
from everstep.elastic.protocol.kept_gradients import LocalBatch
from everstep.ntp.layout.atoms import Update
from everstep.ntp.layout.groups import Coordinate
from everstep.ntp.uneven.model.pipeline import ForwardBackward
from everstep.ntp.uneven.reshard.layout_change import LayoutChange
from everstep.ntp.uneven.sync.ddp import DdpBucket
from everstep.ntp.uneven.sync.grad_sync import GradientSync
from everstep.trainer.config.stages import in_data_steps
from everstep.trainer.config.train import TrainConfig
from everstep.trainer.own_loop.config.ramp import thinned
from everstep.trainer.own_loop.rerun.runtime import Reruns
from everstep.trainer.own_loop.rerun.state_check import StateCheck
from everstep.trainer.own_loop.step.loss_scale import LossScale
from everstep.trainer.own_loop.step.optim import Optimizer
from everstep.trainer.own_loop.step.shard_state import ShardState


@dataclass(slots=True)
class Totals:
    """The current step's loss sum and metrics, which are kept or dropped with its gradients.

    `loss_sum` is the sum of the token losses, on the ranks that compute them. `counts` has the
    script's counters.
    """

    loss_sum: Tensor | float = 0.0
    counts: Tensor | float = 0.0


@dataclass(frozen=True)
class TrainState:
    """Everything that one TP rank trains with under one plan.

    This is the model, the optimizers, the gradient sync, and the checks for numerical faults.
    """

    plan: OwnLoopPlan
    place: Coordinate
    train: TrainConfig
    """The `train` settings, with the training stages of the controller's current plan."""
    held: tuple[Optimizer, ...]
    """The rank's optimizers, starting with that of the dense tensors. With expert parallelism, the
    optimizer of this rank's experts follows, and then those of the experts that this rank backs up
    (mirrors)."""
    totals: Totals
    chunks: tuple[nn.Module, ...]
    passes: ForwardBackward
    sync: GradientSync
    reruns: Reruns
    check: StateCheck

    @property
    def state(self) -> ShardState:
        """The master parameters and Adam moments of this rank's dense (non-expert) tensors."""
        return self.held[0].state

    @cached_property
    def ep_group(self) -> int:
        """The number of this rank's expert-parallel group."""
        return self.plan.ep_group_of(self.place.replica)

    @cached_property
    def group(self) -> int:
        """The index of this replica's context-parallel group within its expert-parallel group."""
        groups = enumerate(self.plan.context_groups(self.ep_group))
        return next(
            n for n, layouts in groups if any(e.replica == self.place.replica for e in layouts)
        )

    @cached_property
    def leads(self) -> bool:
        """Whether this is the first of the TP and CP ranks that share a batch in a PP stage."""
        first = self.plan.context_groups(self.ep_group)[self.group][0]
        return self.place.slot_ref == (first.replica, first.active[0])

    @property
    def gives_loss(self) -> bool:
        """Whether this is the one rank that reports the loss, of those that share its samples."""
        return self.leads and self.place.stage == self.plan.stages - 1

    def local_batch(self, step: int) -> LocalBatch:
        """Return this replica's local batch in `step`."""
        return self.plan.ep_group_batches(step, self.ep_group)[self.group]

    @cached_property
    def data_train(self) -> TrainConfig:
        """The training settings, with the start of each training stage counted in batches.

        Batch numbers differ from step numbers once the job has skipped batches.
        """
        return in_data_steps(self.train, self.plan.left_out)

    def samples_in(self, share: LocalBatch, step: int) -> LocalBatch:
        """Return the indices of the samples that a replica trains on in `step`.

        `share` is the replica's local batch at the job's largest global batch size. It is scaled to
        the batch size of this step.
        """
        # With train.batch_tolerance, the plan has fewer positions than a full batch has samples.
        positions = 0 if self.train.batch_tolerance else self._batch_positions
        return thinned(share, self.data_train, data_step(step, self.plan.left_out), positions)

    @cached_property
    def _batch_positions(self) -> int:
        return sum(self.plan.batch_split)

    def for_all_groups(self, share: LocalBatch) -> list[LocalBatch]:
        """Repeat the local batch `share` for each context-parallel group in this EP group."""
        return [share.all_fresh] * len(self.plan.context_groups(self.ep_group))

    def clear_gradients(self) -> None:
        """Set the gradients and the loss sum to zero."""
        torch._foreach_zero_(
            [b.gradients for optimizer in self.held[:2] for b in optimizer.buckets]
        )
        self.totals.loss_sum = self.totals.counts = 0.0

    @cached_property
    def counted_gradients(self) -> list[Tensor]:
        """The gradients that this rank includes in the global gradient norm.

        Each element must count once. The owner of an optimizer shard counts that shard, the first
        TP rank of the first replica counts the replicated tensors, and the first EP group counts
        the experts.
        """
        plan, place, part = self.plan, self.place, self.state.part
        first = plan.layout.replicas[0]
        is_owner = place.replica == first.replica
        if part is not None:
            is_owner = part.number < part.count and plan.holders[part.number][0] == place.replica
        is_first = place.slot_ref == (first.replica, first.active[0])
        found = [
            bucket.own_gradients
            for bucket in self._trained(self.held[0])
            if (is_first if bucket.is_replicated else is_owner)
        ]
        if plan.experts is not None and plan.experts.is_first(place.slot_ref):
            found += [bucket.gradients for bucket in self._trained(self.held[1])]
        return found

    @cached_property
    def local_gradients(self) -> list[Tensor]:
        """The gradients of this rank's own shards, excluding replicated tensors and backups."""
        buckets = (bucket for optimizer in self.held[:2] for bucket in self._trained(optimizer))
        return [bucket.gradients for bucket in buckets if not bucket.is_replicated]

    def _trained(self, optimizer: Optimizer) -> list[DdpBucket]:
        """Return the optimizer's DDP buckets that are trained by gradient descent.

        A tied weight is omitted if another pipeline stage includes it in the gradient norm.
        """
        return [
            bucket
            for bucket in optimizer.buckets
            if bucket.update is Update.GRADIENT and bucket.specs[0].name not in self.state.copies
        ]


@dataclass(frozen=True, slots=True)
class NextState:
    """The weights and optimizer state that a rank has received for a new layout, but not yet used.

    `states` has the state of the dense tensors, followed by the states of any experts. `changes`
    builds the buffers that some of these states still lack. The model `chunks` have no parameters
    yet, unless the current chunks are reused.
    """

    plan: OwnLoopPlan
    place: Coordinate
    states: Sequence[ShardState]
    changes: Sequence[LayoutChange]
    chunks: tuple[nn.Module, ...]
    loss_scale: LossScale
