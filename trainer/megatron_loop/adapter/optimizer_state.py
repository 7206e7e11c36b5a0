"""Finds parameters and optimizer state in Megatron's objects, and puts them back.

A snapshot is copied from the live tensors and into them. Megatron's own state dicts would do, but
they cannot be taken in every step: some make copies, wait for the GPU or run collectives. And what
`load_checkpoint` restores depends on a dozen flags, and on the size of the gradient buckets.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

import torch
from torch import Tensor
from torch.distributed.tensor import DTensor

from everstep.trainer.megatron_loop.adapter.fsdp_shards import (
    FsdpShard,
    fsdp_shards,
    is_megatron_fsdp,
)
from everstep.trainer.megatron_loop.snapshot_layout import WEIGHT, Form, Region, divide
from everstep.trainer.megatron_loop.state_entries import as_tensors, from_tensors

PRIVATE = (
    "megatron.core.optimizer.cpu_offloading.hybrid_optimizer:"
    "HybridDeviceOptimizer._sync_sub_optimizers_state_to_hdo",
    "megatron.core.optimizer.distrib_optimizer:DistributedOptimizer._get_model_param_range_map",
    "megatron.core.optimizer.distrib_optimizer:"
    "DistributedOptimizer._copy_main_params_to_model_params",
    "megatron.core.optimizer.optimizer:"
    "Float16OptimizerWithFloat16Params._copy_main_params_to_model_params",
)
OFFLOADED = "offloaded weight"
CLIPPED = "clipped weight"
SCALE = "scale of "
IS_RELOADED = "everstep_is_reloaded"
"""An attribute of the frozen parameters that every start loads from a checkpoint."""


class Source(Protocol):
    """A snapshot that is being loaded."""

    def forms(self, parameter: str) -> dict[str, Form]:
        """The kinds of state that it has of a parameter."""

    def read(self, regions: Sequence[Region]) -> None:
        """Fill the regions."""


@dataclass(frozen=True, slots=True)
class Owners:
    """The ranks that have the same parameters: this one is `rank` of `size`. `name` tells them
    from those that have other parameters under the same names."""

    name: str
    rank: int = 0
    size: int = 1


@dataclass(frozen=True, slots=True)
class _Shard:
    """The elements of a parameter, from `start` on, that this rank updates in `weight`, if an
    `optimizer` does, with that `state`. So many `copies` of them exist, and this rank has number
    `copy`.

    --qk-clip scales the model's weights apart from their master weights, so that they round
    differently. Then `clipped` has these elements of the model.
    """

    name: str
    weight: Tensor
    optimizer: Any
    state: Any
    start: int
    copy: int
    copies: int
    clipped: Tensor | None = None

    def tensors(self) -> dict[str, Tensor]:
        """All of its state, by kind."""
        found = {WEIGHT: self.weight}
        if self.optimizer is None:
            return found
        if self.clipped is not None:
            found[CLIPPED] = self.clipped
        if (updated := self.updated) is not self.weight:
            found[OFFLOADED] = updated
        for key, value in self.state.get(updated, {}).items():
            if value is not updated:
                found |= as_tensors(key, value)
        scales = getattr(self.optimizer, "_scales", {}).get(updated, {})
        return found | {SCALE + kind: scale for kind, scale in scales.items()}

    def create(self, kind: str, form: Form) -> None:
        """Give it a kind of state that the optimizer would only make in its first update."""
        shape = _local(self.weight).shape if form.shape is None else form.shape
        tensor = torch.empty(shape, dtype=form.torch_dtype, device=_device(form))
        if form.strides:
            tensor = tensor.as_strided(shape, form.strides)
        if isinstance(self.weight, DTensor) and form.shape is None:
            tensor = torch.empty_like(self.weight, dtype=form.torch_dtype)
        if kind.startswith(SCALE):
            self.optimizer._scales.setdefault(self.updated, {})[kind.removeprefix(SCALE)] = tensor
        else:
            self.state[self.updated][kind] = tensor

    def regions(self, elements: range) -> Iterator[Region]:
        """The state of some of its elements, with all that is not kept for each element."""
        shape = _local(self.weight).shape
        for kind, tensor in self.tensors().items():
            local = _local(tensor).detach()
            form = Form(str(local.dtype), local.is_cuda)
            if local.shape == shape and local.is_contiguous() and not kind.startswith(SCALE):
                part = local.view(-1)[elements.start : elements.stop]
                yield Region(self.name, kind, form, self.start + elements.start, part)
            else:
                form = Form(form.dtype, form.is_cuda, local.shape, local.stride())
                by_stride = sorted(range(local.ndim), key=local.stride, reverse=True)
                yield Region(self.name, kind, form, 0, local.permute(by_stride).view(-1))

    @property
    def size(self) -> int:
        """Its number of elements."""
        return _local(self.weight).numel()

    @property
    def updated(self) -> Tensor:
        """With --optimizer-cpu-offload, the update is made in a copy of the weight."""
        copies: dict[Tensor, Tensor] = getattr(self.optimizer, "param_to_inner_param", {})
        return copies.get(self.weight, self.weight)


class OptimizerState:
    """What only the optimizer's update changes, so that it may be copied until the next update.

    `others` are the dense and expert owners of each further chunk, if they are not the first one's.
    """

    def __init__(
        self,
        chunks: Sequence[Any],
        optimizer: Any,
        dense: Owners,
        experts: Owners,
        others: Sequence[tuple[Owners, Owners]] = (),
    ) -> None:
        self._chunks, self._optimizer = chunks, optimizer
        owners = [(dense, experts), *others] if others else [(dense, experts)] * len(chunks)
        self._shards = list(_shards(chunks, optimizer, owners))
        self._trained = [shard for shard in self._shards if shard.optimizer is not None]

    def addresses(self) -> list[int]:
        """Where its tensors are now. The `regions` stay valid for as long as that does."""
        return [_local(t).data_ptr() for shard in self._shards for t in shard.tensors().values()]

    def regions(self) -> list[Region]:
        """This rank's share. What several ranks have is divided among them."""
        alike: defaultdict[tuple[int, int], list[_Shard]] = defaultdict(list)
        for shard in self._shards:
            alike[shard.copy, shard.copies].append(shard)
        return [
            region
            for place, shards in alike.items()
            for shard, own in zip(shards, divide([s.size for s in shards], *place), strict=True)
            if own
            for region in shard.regions(own)
        ]

    def weights(self) -> Iterator[tuple[str, Tensor]]:
        """The weights that this rank updates, each with the name of its parameter."""
        return ((shard.name, _local(shard.weight).detach()) for shard in self._trained)

    def expected_bytes(self) -> int:
        """The size of that share once the optimizer has its state: as Adam's, in float32."""
        moments = sum(2 * 4 * shard.size // shard.copies for shard in self._trained)
        clipped = sum(s.clipped.nbytes // s.copies for s in self._shards if s.clipped is not None)
        return moments + clipped + sum(_local(s.weight).nbytes // s.copies for s in self._shards)

    @torch.no_grad()
    def load(self, source: Source) -> None:
        """Restore all that this rank holds, and then the model's weights. All ranks call it."""
        shards = [shard for shard in self._shards if shard.size]
        for shard in shards:
            present = shard.tensors()
            for kind, form in source.forms(shard.name).items():
                if kind not in present:
                    shard.create(kind, form)
        source.read([region for shard in shards for region in shard.regions(range(shard.size))])
        for shard in self._trained:
            from_tensors(shard.state.get(shard.updated, {}))
        if self._optimizer is None:
            return
        for leaf in leaves(self._optimizer):
            if hasattr(leaf.optimizer, "sub_optimizers"):
                # A checkpoint has the state as the outer optimizer saw it after the last update.
                leaf.optimizer._sync_sub_optimizers_state_to_hdo()
        _rebuild_weights(self._chunks, self._optimizer)
        if _clipped_parameters(self._chunks):
            regions = (region for shard in shards for region in shard.regions(range(shard.size)))
            source.read([region for region in regions if region.kind == CLIPPED])
            _gather_weights(self._chunks, self._optimizer)


def leaves(optimizer: Any) -> Iterator[Any]:
    """Those of Megatron's optimizers within `optimizer` that each wrap one of torch's."""
    if hasattr(optimizer, "chained_optimizers"):
        for each in optimizer.chained_optimizers:
            yield from leaves(each)
    elif optimizer is not None and not optimizer.is_stub_optimizer:
        yield optimizer


def _shards(
    chunks: Sequence[Any], optimizer: Any, of_chunks: Sequence[tuple[Owners, Owners]]
) -> Iterator[_Shard]:
    names: dict[Tensor, tuple[str, Owners]] = {}
    of_fsdp: dict[Tensor, FsdpShard] = {}
    for number, (chunk, (dense, experts)) in enumerate(zip(chunks, of_chunks, strict=True)):
        if is_megatron_fsdp(chunk):
            own = list(fsdp_shards(chunk))
            of_fsdp |= {each.weight: each for each in own}
            parameters = [(each.name, each.weight, each.is_expert) for each in own]
        else:
            named = chunk.named_parameters()
            parameters = [(n, each, not getattr(each, "allreduce", True)) for n, each in named]
        for name, parameter, is_expert in parameters:
            owners = experts if is_expert else dense
            names.setdefault(parameter, (f"{owners.name} chunk {number} {name}", owners))
    dealt_out = {leaf for each in _layer_wise(optimizer) for leaf in leaves(each)}
    with_clipping = _clipped_parameters(chunks)
    for number, leaf in enumerate(leaves(optimizer)):
        offloaded = _offloaded_states(leaf.optimizer)
        for place, (weight, parameter, start) in enumerate(_weights(leaf)):
            state = offloaded.get(weight, leaf.optimizer.state)
            unknown = f"rank {torch.distributed.get_rank()} optimizer {number} weight {place}"
            name, owners = names.get(parameter, (unknown, Owners("")))
            copy, copies = (0, 1) if leaf in dealt_out else (owners.rank, owners.size)
            if parameter in of_fsdp:
                start, copy, copies = of_fsdp[parameter].place
            elif _is_distributed(leaf) and copies > 1:
                # Only --num-distributed-optimizer-instances gives a shard to several ranks.
                copy = leaf.distributed_optimizer_instance_id
                copies //= leaf.data_parallel_group.size()
            clipped = None
            if parameter in with_clipping and parameter.dtype != weight.dtype:
                clipped = parameter.detach().view(-1).narrow(0, start, weight.numel())
                clipped = clipped.view_as(weight)
            yield _Shard(name, weight, leaf.optimizer, state, start, copy, copies, clipped)
    for parameter, (name, owners) in names.items():
        is_reloaded = hasattr(getattr(parameter, "orig_param", parameter), IS_RELOADED)
        if not (parameter.requires_grad or is_reloaded) and parameter.is_contiguous():
            held = (
                of_fsdp[parameter].place if parameter in of_fsdp else (0, owners.rank, owners.size)
            )
            yield _Shard(name, parameter, None, {}, *held)


def _weights(leaf: Any) -> Iterator[tuple[Tensor, Tensor, int]]:
    """Each tensor that an optimizer updates, with its parameter and its first element there."""
    groups = [group["params"] for group in leaf.optimizer.param_groups]
    if _is_distributed(leaf):
        # Before 0.20, model_param_group_index_map is wrong for a group with both kinds.
        kinds = zip(groups, leaf.model_fp32_groups, leaf.model_float16_groups, strict=True)
        for weights, in_float32, in_half in kinds:
            for weight, parameter in zip(weights, in_float32 + in_half, strict=True):
                yield weight, parameter, leaf._get_model_param_range_map(parameter)["param"].start
        return
    halves = (each for group in getattr(leaf, "float16_groups", ()) for each in group)
    masters = (each for group in getattr(leaf, "fp32_from_float16_groups", ()) for each in group)
    parameters = dict(zip(masters, halves, strict=True))
    for weight in (each for group in groups for each in group):
        yield weight, parameters.get(weight, weight), 0


def _offloaded_states(optimizer: Any) -> dict[Tensor, Any]:
    """With --optimizer-cpu-offload, the state of the inner optimizer that updates each weight."""
    return {
        optimizer.inner_param_to_orig_param[updated]: inner.state
        for inner in getattr(optimizer, "sub_optimizers", ())
        for group in inner.param_groups
        for updated in group["params"]
    }


def _clipped_parameters(chunks: Sequence[Any]) -> set[Tensor]:
    """Those of the attention layers, with --qk-clip."""
    modules = (module for chunk in chunks for module in chunk.modules())
    clipping = (each for each in modules if hasattr(each, "clip_qk") and each.config.qk_clip)
    return {parameter for each in clipping for parameter in each.parameters()}


def _rebuild_weights(chunks: Sequence[Any], optimizer: Any) -> None:
    """Make the model's weights from the master weights, as the end of an update does."""
    rebuild = getattr(optimizer, "quantize_and_sync_model_params_from_main_params", None)
    if rebuild is not None and _is_sharded(chunks):
        rebuild()
        return
    for leaf in leaves(optimizer):
        if getattr(leaf.config, "reuse_grad_buf_for_mxfp8_param_ag", False):
            leaf._copy_main_params_to_param_buffer()
        elif hasattr(leaf, "_copy_main_params_to_model_params"):
            leaf._copy_main_params_to_model_params()
    _gather_weights(chunks, optimizer)


def _gather_weights(chunks: Sequence[Any], optimizer: Any) -> None:
    """Give each replica the model's weights that the others update."""
    for each in _layer_wise(optimizer):
        if not getattr(each, "use_buffer_param_sync", False):
            each.allgather_params()
    for chunk in chunks if _is_sharded(chunks) else ():
        chunk.start_param_sync(force_sync=True)


def _is_sharded(chunks: Sequence[Any]) -> bool:
    return any(getattr(chunk.ddp_config, "use_distributed_optimizer", False) for chunk in chunks)


def _layer_wise(optimizer: Any) -> Iterator[Any]:
    """The optimizers that give each whole parameter to one replica, as Muon's does."""
    if hasattr(optimizer, "allgather_params"):
        yield optimizer
    for each in getattr(optimizer, "chained_optimizers", ()):
        yield from _layer_wise(each)


def _is_distributed(leaf: Any) -> bool:
    return hasattr(leaf, "model_param_group_index_map")


def _local(tensor: Tensor) -> Tensor:
    return tensor._local_tensor if isinstance(tensor, DTensor) else tensor


def _device(form: Form) -> str:
    return "cuda" if form.is_cuda else "cpu"
