"""Connects the state of a slot with megatron-core's DDP and with its Adam.

On a GPU that is Transformer Engine's fused Adam, or else torch's. On a CPU it is torch's unfused
one: the fused kernel rounds the last few elements of a tensor differently there, and replicas of
different degrees must stay bitwise equal.

Megatron's DistributedOptimizer class is not used around it. That allocates the master parameters by
itself, where resharding has to supply them, and it refuses CPUs and float64. Clipping and the loss
scale follow from the commit vote.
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
from everstep.ntp.layout.buckets import in_backward_order, plan_buckets
from everstep.ntp.layout.model_metadata import is_named
from everstep.ntp.model.router import follow_counts
from everstep.ntp.reshard.layout_change import free
from everstep.ntp.sync.ddp import DdpBucket
from everstep.trainer.config.run import USUALLY_UNDECAYED, TrainConfig
from everstep.trainer.step.shard_state import ShardState
from everstep.trainer.step.weights_digest import WeightsDigest


@dataclass(frozen=True, slots=True)
class AdamSettings:
    """Coefficients of Adam; `weight_decay` applies to all parameters but those whose names match a
    pattern of `undecayed`, in which * stands for any text. Expert biases move by `bias_rate`.
    `groups` have the patterns of parameters with other learning rates, and `frozen` those of
    train.freeze."""

    beta1: float
    beta2: float
    epsilon: float
    weight_decay: float
    undecayed: tuple[str, ...] = USUALLY_UNDECAYED
    bias_rate: float = 1e-3
    groups: tuple[tuple[str, ...], ...] = ()
    frozen: tuple[str, ...] = ()


def adam_settings(train: TrainConfig) -> AdamSettings:
    """The coefficients that a configuration asks for."""
    return AdamSettings(
        train.adam_beta1,
        train.adam_beta2,
        train.adam_epsilon,
        train.weight_decay,
        train.no_weight_decay,
        groups=tuple(each.parameters for each in train.parameter_groups),
        frozen=train.freeze,
    )


class Optimizer:
    """Updates a `state`, and gives its parameters to the model's `tensors`, which compute in
    `dtype`. Nothing computes with a mirror of experts, which has no tensors.

    `before` is the optimizer that the same tensors had: its gradients are kept, and it is closed.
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
        self._placements = {each.spec.name: each for each in state.shards.placements}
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
        """The flattened gradient of the slot's whole tensor."""
        return self._bucket_of[name].gradient(name)

    def update(
        self,
        updates: int,
        rates: Sequence[float],
        gradient_scale: float,
        between: Callable[[], None] = lambda: None,
    ) -> None:
        """Apply the gradients, times `gradient_scale`, after so many earlier `updates`.

        `rates` are the learning rate, and that of each group of parameters. `between` is called
        once the update has begun.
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
        """Give the model the master parameters that are here."""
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
            starts = {each.spec.parameter: each.offset for each in reversed(placements)}
            for name, tensor in bucket.tensors.items():
                tensor.data = master[starts[name] :][: tensor.numel()].view(tensor.shape)
            free(bucket.parameters)
            return
        copies, masters = self._frozen if bucket.is_frozen else self._published
        for each in placements:
            if each.elements:
                start = bucket.places[each.spec.name].start + each.elements.start
                copies.append(bucket.parameters[start : start + len(each.elements)])
                masters.append(master[each.offset : each.stop])

    def _new_adam(self) -> tuple[Any, list[Tensor], Tensor]:
        """Adam on views of the state (None: nothing is trained here), their gradients, and the
        counts of their updates."""
        state, settings = self.state, self._settings
        trained = [
            each
            for each in self._placements.values()
            if each.spec.update is Update.GRADIENT and each.elements
        ]
        steps = torch.zeros(len(trained), device=state.master.device)
        groups: defaultdict[tuple[int, float], list[Tensor]] = defaultdict(list)
        moments, gradients = {}, []
        of_moments = {each.spec.name: each for each in state.shards.kinds[1].placements}
        for each, step in zip(trained, steps, strict=True):
            main, place = state.master[each.offset : each.stop], of_moments[each.spec.name]
            first, second = (flat[place.offset : place.stop] for flat in state.persistent[1:])
            main.grad = self.gradient(each.spec.name)[each.elements.start : each.elements.stop]
            gradients.append(main.grad)
            moments[main] = {"exp_avg": first, "exp_avg_sq": second, "step": step}
            groups[_rate_and_decay(each.spec.parameter, settings)].append(main)
        if not trained:
            return None, gradients, steps
        adam = _adam_class(state.master)(
            [{"params": some, "rate": n, "weight_decay": wd} for (n, wd), some in groups.items()],
            betas=(settings.beta1, settings.beta2),
            eps=settings.epsilon,
        )
        adam.state.update(moments)
        return adam, gradients, steps


def _copy(targets: list[Tensor], sources: list[Tensor]) -> None:
    if targets:
        torch._foreach_copy_(targets, sources)


def _follows_counts(spec: TensorSpec, settings: AdamSettings) -> bool:
    """An expert bias is frozen with its router. Tokens are counted in backward, and whether that
    reaches a frozen router depends on the pipeline stages."""
    if spec.update is not Update.EXPERT_BIAS:
        return spec.counts_tokens
    names = spec.name, spec.name.replace(Update.EXPERT_BIAS, "weight")
    return not any(is_named(each, settings.frozen) for each in names)


def _rate_and_decay(name: str, settings: AdamSettings) -> tuple[int, float]:
    """The number of a parameter's group, from 1 (0: none), and its weight decay."""
    group = next((n for n, some in enumerate(settings.groups, start=1) if is_named(name, some)), 0)
    return group, 0.0 if is_named(name, settings.undecayed) else settings.weight_decay


def _adam_class(master: Tensor) -> Callable[..., Any]:
    from megatron.core.optimizer import Adam

    # Transformer Engine's has kernels only for float32 on a GPU.
    if Adam is not torch.optim.AdamW and master.is_cuda and master.dtype is torch.float32:
        return Adam  # type: ignore[no-any-return]
    return partial(torch.optim.AdamW, fused=master.is_cuda)
