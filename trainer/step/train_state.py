"""What one slot trains with under a plan, and what it has received for the next one."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property

import torch
from torch import Tensor, nn

from everstep.elastic.protocol.data_order import data_step
from everstep.elastic.protocol.kept_gradients import LocalBatch
from everstep.elastic.protocol.plan import Plan
from everstep.ntp.layout.atoms import Update
from everstep.ntp.layout.groups import Coordinate
from everstep.ntp.model.pipeline import ForwardBackward
from everstep.ntp.reshard.layout_change import LayoutChange
from everstep.ntp.sync.ddp import DdpBucket
from everstep.ntp.sync.grad_sync import GradientSync
from everstep.trainer.config.ramp import thinned
from everstep.trainer.config.run import TrainConfig
from everstep.trainer.config.stages import in_data_steps
from everstep.trainer.rerun.runtime import Reruns
from everstep.trainer.rerun.state_check import StateCheck
from everstep.trainer.step.loss_scale import LossScale
from everstep.trainer.step.optim import Optimizer
from everstep.trainer.step.shard_state import ShardState


@dataclass(slots=True)
class Totals:
    """What goes with the gradients of the step in flight, and is kept or dropped with them: the
    sum of the token losses, where they are computed, and what a script counted."""

    loss_sum: Tensor | float = 0.0
    counts: Tensor | float = 0.0


@dataclass(frozen=True)
class TrainState:
    """All that one slot trains with under one plan: model, shards, gradient sync, optimizer, and
    what is done about wrong numbers."""

    plan: Plan
    place: Coordinate
    train: TrainConfig
    """The settings and the stages that the job trains with under this plan."""
    held: tuple[Optimizer, ...]
    """That of the replica's tensors; then, where a team owns the experts, that of this rank's, and
    those of the experts that it mirrors."""
    totals: Totals
    chunks: tuple[nn.Module, ...]
    passes: ForwardBackward
    sync: GradientSync
    reruns: Reruns
    check: StateCheck

    @property
    def state(self) -> ShardState:
        """The state of the replica's tensors."""
        return self.held[0].state

    @cached_property
    def ep_group(self) -> int:
        """The number of this rank's team."""
        return self.plan.ep_group_of(self.place.replica)

    @cached_property
    def group(self) -> int:
        """The place of this replica's context group among those of its team."""
        groups = enumerate(self.plan.context_groups(self.ep_group))
        return next(n for n, some in groups if any(e.replica == self.place.replica for e in some))

    @cached_property
    def leads(self) -> bool:
        """Whether this is the first slot of those in its stage that compute the same samples."""
        first = self.plan.context_groups(self.ep_group)[self.group][0]
        return self.place.slot_ref == (first.replica, first.active[0])

    @property
    def gives_loss(self) -> bool:
        """Whether this rank reports the loss of these samples."""
        return self.leads and self.place.stage == self.plan.stages - 1

    def share(self, step: int) -> LocalBatch:
        """The samples that this replica computes in `step`."""
        return self.plan.ep_group_shares(step, self.ep_group)[self.group]

    @cached_property
    def data_train(self) -> TrainConfig:
        """`train`, with stages that begin at data steps."""
        return in_data_steps(self.train, self.plan.left_out)

    def samples_in(self, share: LocalBatch, step: int) -> LocalBatch:
        """The samples of `step` that lie in a share of the places that the plan deals."""
        # With a tolerance the plan deals fewer places than a full batch has.
        places = 0 if self.train.batch_tolerance else self._places
        return thinned(share, self.data_train, data_step(step, self.plan.left_out), places)

    @cached_property
    def _places(self) -> int:
        return sum(self.plan.batch_split)

    def for_all_groups(self, share: LocalBatch) -> list[LocalBatch]:
        """The same share for each context group of this rank's team."""
        return [share.anew] * len(self.plan.context_groups(self.ep_group))

    def clear_gradients(self) -> None:
        """Set the gradients and the loss sum to zero."""
        torch._foreach_zero_([b.gradients for each in self.held[:2] for b in each.buckets])
        self.totals.loss_sum = self.totals.counts = 0.0

    @cached_property
    def counted_gradients(self) -> list[Tensor]:
        """What this rank adds to the norm of the summed gradient, so that each element counts
        once: the owner of a shard counts that, the first slot of all the replicated tensors, and
        the first team its experts."""
        plan, place, part = self.plan, self.place, self.state.part
        first = plan.layout.replicas[0]
        is_owner = place.replica == first.replica
        if part is not None:
            is_owner = part.number < part.count and plan.holders[part.number][0] == place.replica
        is_first = place.slot_ref == (first.replica, first.active[0])
        found = [
            each.own_gradients
            for each in self._trained(self.held[0])
            if (is_first if each.is_replicated else is_owner)
        ]
        if plan.experts is not None and plan.experts.is_first(place.slot_ref):
            found += [each.gradients for each in self._trained(self.held[1])]
        return found

    @cached_property
    def local_gradients(self) -> list[Tensor]:
        """The gradients of which no other rank of the team has a copy."""
        buckets = (bucket for each in self.held[:2] for bucket in self._trained(each))
        return [each.gradients for each in buckets if not each.is_replicated]

    def _trained(self, optimizer: Optimizer) -> list[DdpBucket]:
        """Its buckets with gradients, but for a tied weight that another stage counts."""
        return [
            each
            for each in optimizer.buckets
            if each.update is Update.GRADIENT and each.specs[0].name not in self.state.copies
        ]


@dataclass(frozen=True, slots=True)
class NextState:
    """What becomes the TrainState of a plan. `states` are in the order of `TrainState.held`; some
    get their buffers from `changes`. `chunks` have no parameters yet, unless they are those of the
    present state."""

    plan: Plan
    place: Coordinate
    states: Sequence[ShardState]
    changes: Sequence[LayoutChange]
    chunks: tuple[nn.Module, ...]
    loss_scale: LossScale
