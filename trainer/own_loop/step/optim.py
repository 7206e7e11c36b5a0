"""Connects the state of a TP rank with megatron-core's DDP and its Adam optimizer.

On a GPU the optimizer is Transformer Engine's fused Adam, or else torch's. On a CPU it is torch's
unfused Adam, because the fused kernel rounds the last few elements of a tensor differently there,
and replicas of different TP degrees must stay bitwise equal.

Megatron's DistributedOptimizer class is not used. It allocates the master parameters itself,
whereas resharding has to supply them, and it rejects CPUs and float64. Gradient clipping and the
loss scale are derived from the commit vote.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch import Tensor

from everstep.ntp.layout.atoms import TensorSpec, Update
from everstep.ntp.layout.model_metadata import is_named
from everstep.ntp.uneven.layout.buckets import in_backward_order, plan_buckets
from everstep.ntp.uneven.model.router import follow_counts
from everstep.ntp.uneven.reshard.layout_change import free
from everstep.ntp.uneven.sync.ddp import DdpBucket
from everstep.trainer.config.train import USUALLY_UNDECAYED, TrainConfig
from everstep.trainer.own_loop.step.shard_state import ShardState
from everstep.trainer.own_loop.step.weights_digest import WeightsDigest


@dataclass(frozen=True, slots=True)
class AdamSettings:
    """The hyperparameters of Adam. In the patterns of parameter names, * matches any text."""

    beta1: float
    beta2: float
    epsilon: float
    weight_decay: float
    undecayed: tuple[str, ...] = USUALLY_UNDECAYED
    """The patterns of the parameters without weight decay."""
    bias_rate: float = 1e-3
    """The update rate of the routers' expert biases."""
    groups: tuple[tuple[str, ...], ...] = ()
    """The patterns of each parameter group that has its own learning rate."""
    frozen: tuple[str, ...] = ()
    """The patterns of train.freeze."""


def adam_settings(train: TrainConfig) -> AdamSettings:
    """Return the Adam hyperparameters of a training configuration."""
    return AdamSettings(
        train.adam_beta1,
        train.adam_beta2,
        train.adam_epsilon,
        train.weight_decay,
        train.no_weight_decay,
        groups=tuple(group.parameters for group in train.parameter_groups),
        frozen=train.freeze,
    )


class Optimizer:
    """Runs Adam on the master weights in `state`, and copies them to the model's `tensors`.

    `dtype` is the model's compute precision. `tensors` is empty if `state` is only a backup of
    another rank's experts. `before` is an optimizer of the same tensors that this one replaces. The
    new optimizer takes over its gradients and closes it.
    """

    def __init__(
        self,
        state: ShardState,
        tensors: Mapping[str, Tensor],
        dtype: torch.dtype,
        settings: AdamSettings,
        before: Optimizer | None = None,
    ) -> None:
        self.state, self.digest, self._settings = state, WeightsDigest(state), settings
        self.buckets: list[DdpBucket] = []
        self._bucket_of: dict[str, DdpBucket] = {}
        self._placements = {placement.spec.name: placement for placement in state.shards.placements}
        # The model's parameters, and the master parameters that they are copies of.
        self._published: tuple[list[Tensor], list[Tensor]] = [], []
        self._frozen: tuple[list[Tensor], list[Tensor]] = [], []
        self._counted = [e for e in state.shards.placements if _follows_counts(e.spec, settings)]
        for bucket in before.buckets if before else ():
            bucket.unhook()
        owners, device = state.layout.shards, state.master.device
        planned = plan_buckets(state.specs, owners.tp_base, state.bucket_elements)
        for number, specs in enumerate(in_backward_order(planned, state.specs)):
            # Half precision is too coarse for the buffers of routers.
            own = state.master.dtype if specs[0].counts_tokens or not tensors else dtype
            part = None if specs[0].axis is None else state.part
            self._add(bucket := DdpBucket(specs, tensors, owners, state.slot, part, own, device))
            if before is not None:
                for spec in () if bucket.is_frozen else specs:
                    bucket.gradient(spec.name).copy_(before.gradient(spec.name))
                before.buckets[number].close()
        self._adam, self._gradients, self._steps = self._new_adam()
        self.publish()

    def gradient(self, name: str) -> Tensor:
        """Return the flattened gradient of this TP rank's shard of the parameter `name`.

        The result covers the whole TP shard, even with the distributed optimizer.
        """
        return self._bucket_of[name].gradient(name)

    def update(
        self,
        updates: int,
        rates: Sequence[float],
        gradient_scale: float,
        between: Callable[[], None] = lambda: None,
    ) -> None:
        """Run one Adam step with the gradients multiplied by `gradient_scale`.

        `updates` is the number of earlier Adam steps. `rates` lists the default learning rate,
        followed by the rate of each parameter group. `between` is a hook for fault injection, which
        is called partway through the update.
        """
        for placement in self._counted:
            values = self.state.master[placement.offset : placement.stop]
            counts, rate = self.gradient(placement.spec.name), self._settings.bias_rate
            follow_counts(placement.spec.update, values, counts, rate)
        between()
        if self._adam is not None:
            torch._foreach_mul_(self._gradients, gradient_scale)
            # torch counts the updates of each parameter, and Transformer Engine those of a group.
            self._steps.fill_(updates)
            for group in self._adam.param_groups:
                group["lr"], group["step"] = rates[group["rate"]], updates
            self._adam.step()
        _copy(*self._published)

    def publish(self) -> None:
        """Copy this rank's master parameters to the model."""
        _copy(*self._published)
        _copy(*self._frozen)

    def close(self) -> None:
        """Free the buffers of the model's parameters and gradients."""
        for bucket in self.buckets:
            bucket.close()

    def _add(self, bucket: DdpBucket) -> None:
        self.buckets.append(bucket)
        self._bucket_of |= {spec.name: bucket for spec in bucket.specs}
        master, placements = self.state.master, [self._placements[e.name] for e in bucket.specs]
        if bucket.part is None and bucket.parameters.dtype is master.dtype:
            # The model computes with the master parameters, and DDP's copy is not needed.
            starts = {
                placement.spec.parameter: placement.offset for placement in reversed(placements)
            }
            for name, tensor in bucket.tensors.items():
                tensor.data = master[starts[name] :][: tensor.numel()].view(tensor.shape)
            free(bucket.parameters)
            return
        copies, masters = self._frozen if bucket.is_frozen else self._published
        for placement in placements:
            if placement.elements:
                start = bucket.places[placement.spec.name].start + placement.elements.start
                copies.append(bucket.parameters[start : start + len(placement.elements)])
                masters.append(master[placement.offset : placement.stop])

    def _new_adam(self) -> tuple[Any, list[Tensor], Tensor]:
        """Create Adam on views of the state, and return it with its gradients and step counts.

        The optimizer is None if this state has no trained parameters.
        """
        state, settings = self.state, self._settings
        trained = [
            placement
            for placement in self._placements.values()
            if placement.spec.update is Update.GRADIENT and placement.elements
        ]
        steps = torch.zeros(len(trained), device=state.master.device)
        groups: defaultdict[tuple[int, float], list[Tensor]] = defaultdict(list)
        moments, gradients = {}, []
        of_moments = {
            placement.spec.name: placement for placement in state.shards.kinds[1].placements
        }
        for placement, step in zip(trained, steps, strict=True):
            main, moment = (
                state.master[placement.offset : placement.stop],
                of_moments[placement.spec.name],
            )
            first, second = (flat[moment.offset : moment.stop] for flat in state.persistent[1:])
            main.grad = self.gradient(placement.spec.name)[
                placement.elements.start : placement.elements.stop
            ]
            gradients.append(main.grad)
            moments[main] = {"exp_avg": first, "exp_avg_sq": second, "step": step}
            groups[_rate_and_decay(placement.spec.parameter, settings)].append(main)
        if not trained:
            return None, gradients, steps
        adam = _adam_class(state.master)(
            [
                {"params": params, "rate": n, "weight_decay": wd}
                for (n, wd), params in groups.items()
            ],
            betas=(settings.beta1, settings.beta2),
            eps=settings.epsilon,
        )
        adam.state.update(moments)
        return adam, gradients, steps


def _copy(targets: list[Tensor], sources: list[Tensor]) -> None:
    if targets:
        torch._foreach_copy_(targets, sources)


def _follows_counts(spec: TensorSpec, settings: AdamSettings) -> bool:
    """Return whether a tensor is an MoE router buffer that is updated from token counts.

    The expert bias of a frozen router is not updated. Tokens are counted in the backward pass,
    which reaches a frozen router only under some pipeline layouts.
    """
    if spec.update is not Update.EXPERT_BIAS:
        return spec.counts_tokens
    names = spec.name, spec.name.replace(Update.EXPERT_BIAS, "weight")
    return not any(is_named(name, settings.frozen) for name in names)


def _rate_and_decay(name: str, settings: AdamSettings) -> tuple[int, float]:
    """Return a parameter's group number (0 for the default group) and its weight decay."""
    group = next(
        (n for n, patterns in enumerate(settings.groups, start=1) if is_named(name, patterns)), 0
    )
    return group, 0.0 if is_named(name, settings.undecayed) else settings.weight_decay


def _adam_class(master: Tensor) -> Callable[..., Any]:
    from megatron.core.optimizer import Adam

    # Transformer Engine's Adam has kernels only for float32 on a GPU.
    if Adam is not torch.optim.AdamW and master.is_cuda and master.dtype is torch.float32:
        return Adam  # type: ignore[no-any-return]
    return partial(torch.optim.AdamW, fused=master.is_cuda)
