"""Finds the parameters and optimizer state in Megatron's objects, and restores them.

A snapshot is copied directly from and to the live tensors. Megatron's own state dicts cannot be
taken in every step, because some of them make copies, wait for the GPU or run collectives. Also,
what `load_checkpoint` restores depends on a dozen flags and on the size of the gradient buckets.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import chain
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.distributed import ProcessGroup
from torch.distributed.tensor import DTensor

from everstep.trainer.features.snapshots.fsdp.shards import (
    FsdpShard,
    fsdp_shards,
    is_megatron_fsdp,
    is_sharded_otherwise,
)
from everstep.trainer.features.snapshots.shards.broadcasts import (
    Part,
    are_alike,
    broadcast,
    gather_parts,
)
from everstep.trainer.features.snapshots.shards.snapshot_layout import (
    EDITED,
    WEIGHT,
    Form,
    Region,
    Source,
    divide,
)
from everstep.trainer.features.snapshots.shards.state_entries import (
    as_tensors,
    drop_converted,
    from_tensors,
)
from everstep.trainer.features.snapshots.training_state import fp8_tensors
from everstep.trainer.features.snapshots.training_state.casts import Comparison, Pair
from everstep.trainer.features.snapshots.training_state.state_sizes import state_bytes_per_element

OFFLOADED = "offloaded weight"
SCALE = "scale of "
IS_RELOADED = "everstep_is_reloaded"
"""The attribute that marks the frozen parameters that a rank loads from a checkpoint whenever it
starts."""
_PLAIN = frozenset({Tensor, torch.nn.Parameter})


@dataclass(frozen=True, slots=True)
class Owners:
    """A data-parallel group, whose `size` ranks have the same parameters.

    `rank` is this process's index in the group. `name`, such as "pp 0 tp 1", identifies the
    model-parallel shard that the group holds, because different shards use the same parameter
    names.
    """

    name: str
    rank: int = 0
    size: int = 1
    group: ProcessGroup | None = None

    def sharing(self, weight: Tensor, copies: int) -> ProcessGroup | None:
        """Return the group, if each of its ranks has one of the `copies` of a plain tensor."""
        return self.group if type(weight) in _PLAIN and copies == self.size > 1 else None


@dataclass(frozen=True, slots=True)
class _Shard:
    """The elements of a parameter that this rank holds in `weight`, with their optimizer state."""

    name: str
    weight: Tensor
    optimizer: Any
    """The torch optimizer that updates `weight`, or None for a frozen parameter."""
    keeper: Any
    """The optimizer that has the state of `weight`, which differs with --optimizer-cpu-offload."""
    start: int
    """The index of the shard's first element in the flattened parameter."""
    copy: int
    """The number of this rank's copy, among the `copies` ranks that hold the same elements."""
    copies: int
    cast: Tensor | None = None
    """The model's parameter, if an update casts its elements from `weight`."""
    group: ProcessGroup | None = None
    """The ranks that hold the copies, if they can load them by broadcasts."""

    def tensors(self) -> dict[str, Tensor]:
        """Return this shard's weight and optimizer state tensors, by name."""
        found = fp8_tensors.of_weight(self.name, _local(self.weight))
        if self.optimizer is None:
            return found
        if (updated := self.updated) is not self.weight:
            found[OFFLOADED] = updated
        for key, value in self.state.get(updated, {}).items():
            if value is not updated:
                found |= fp8_tensors.parts(key, value) or as_tensors(key, value)
        scales = getattr(self.optimizer, "_scales", {}).get(updated, {})
        return found | {SCALE + kind: scale for kind, scale in scales.items()}

    def expected_bytes(self, is_edited: bool) -> int:
        """Return the size of the shard's tensors, with those that the first update will create."""
        present = sum(_local(tensor).nbytes for tensor in self.tensors().values())
        present += self.size * self.cast.itemsize if is_edited and self.cast is not None else 0
        if self.optimizer is None or self.state.get(self.updated):
            return present
        return present + self.size * state_bytes_per_element(self.keeper, self.updated)

    def complete(self, forms: dict[str, Form]) -> None:
        """Allocate those of a snapshot's tensors that the optimizer does not have yet."""
        fp8_tensors.create_moments(self.keeper, self.updated, forms)
        present = self.tensors()
        for kind, form in forms.items():
            if kind not in (*present, EDITED) and self.optimizer is not None:
                self.create(kind, form)

    def create(self, kind: str, form: Form) -> None:
        """Allocate an optimizer state tensor that would otherwise appear only in the first step."""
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
        """Yield the flat slices of weights and optimizer state to save for a range of `elements`.

        Optimizer state that is not stored per element is yielded whole.
        """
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

    def cast_regions(self, elements: range) -> Iterator[Region]:
        """Yield the slice of the model's parameter that is cast from these `elements`, if any."""
        if self.cast is not None:
            start = self.start + elements.start
            part = self.cast.detach().view(-1).narrow(0, start, len(elements))
            yield Region(self.name, EDITED, Form(str(part.dtype), part.is_cuda), start, part)

    @property
    def state(self) -> Any:
        """The optimizer's state by weight. Its `load_state_dict` replaces this dict."""
        return self.keeper.state

    @property
    def size(self) -> int:
        """The number of elements in the shard."""
        return _local(self.weight).numel()

    @property
    def updated(self) -> Tensor:
        """The tensor that the optimizer updates, which is a copy with --optimizer-cpu-offload."""
        copies: dict[Tensor, Tensor] = getattr(self.optimizer, "param_to_inner_param", {})
        return copies.get(self.weight, self.weight)


class Replicated(NamedTuple):
    """The state of which a rank believes that its whole data-parallel group has copies."""

    layout: list[object]
    """The names, dtypes and shapes of all tensors, in the order in which the ranks divide them."""
    moments: dict[str, Tensor]
    """The optimizer's plain tensors that have a value for each element of a weight."""


class OptimizerState:
    """A rank's weights and optimizer state, which can be copied until the next optimizer step.

    `others` are the dense and expert data-parallel groups of the model chunks after the first, if
    they differ from those of the first chunk.
    """

    def __init__(
        self,
        chunks: Sequence[Any],
        optimizer: Any,
        dense: Owners,
        experts: Owners,
        others: Sequence[tuple[Owners, Owners]] = (),
    ) -> None:
        self._chunks = chunks
        self._optimizer = optimizer
        self._owners = [(dense, experts), *others] if others else [(dense, experts)] * len(chunks)
        self.is_edited = False
        """Whether snapshots hold the model's weights, which a cast might not restore."""
        self._comparison = Comparison(self._cast_pairs, self._cast_places)

    @cached_property
    def _shards(self) -> list[_Shard]:
        # A job whose Megatron lacks the names for this runs without snapshots, and never asks.
        return list(_shards(self._chunks, self._optimizer, self._owners))

    @cached_property
    def _trained(self) -> list[_Shard]:
        return [shard for shard in self._shards if shard.optimizer is not None]

    @cached_property
    def _holders(self) -> tuple[list[Tensor], list[Tensor], list[Any]]:
        """The weights without casts, all trained ones, and the torch optimizers of those."""
        found = {id(it): it for shard in self._trained for it in (shard.optimizer, shard.keeper)}
        trained = [shard.weight for shard in self._trained]
        return [it.weight for it in self._shards if it.cast is None], trained, list(found.values())

    @cached_property
    def _with_casts(self) -> list[Tensor]:
        return [it for s in self._trained if s.cast is not None for it in (s.weight, s.cast)]

    def _cast_pairs(self) -> list[Pair]:
        return [
            (shard.weight.detach().view(-1)[own.start : own.stop], region.values)
            for shard, own in self._own_parts()
            for region in shard.cast_regions(own)
        ]

    def _cast_places(self) -> list[int]:
        return list(map(Tensor.data_ptr, self._with_casts))

    @property
    def awaits_first_update(self) -> bool:
        """Whether an optimizer has yet to create its state, as while a loss scale overflows."""
        for optimizer in (leaf.optimizer for leaf in leaves(self._optimizer)):
            # SGD without momentum never has any.
            groups = (it for it in optimizer.param_groups if it.get("momentum") != 0)
            weights = [weight for group in groups for weight in group["params"]]
            if weights and not any(map(optimizer.state.get, weights)):
                return True
        return False

    def find_edits(self) -> None:
        """Launch a comparison of the model's weights with their masters, for `addresses`."""
        if self._with_casts and not self.is_edited:
            self._comparison.launch()

    def find_again(self) -> None:
        """Forget where the tensors are, since the script may have replaced some."""
        for cached in "_shards", "_trained", "_holders", "_with_casts":
            vars(self).pop(cached, None)

    def restored_tensors(self) -> Iterator[tuple[str, Tensor]]:
        """Yield all tensors that `load` writes, each with a name for the user."""
        self.find_again()
        for number, (chunk, (dense, _)) in enumerate(zip(self._chunks, self._owners, strict=True)):
            # With FSDP, the modules have no weights of their own between steps.
            if not (is_megatron_fsdp(chunk) or is_sharded_otherwise(chunk)):
                for name, parameter in chunk.named_parameters():
                    if (
                        not hasattr(parameter, IS_RELOADED)
                        and (bits := _bits_of(parameter)) is not None
                    ):
                        yield f"the parameter {dense.name} chunk {number} {name}", bits
        for shard in self._shards:
            for kind, tensor in shard.tensors().items() if shard.size else ():
                if (bits := _bits_of(_local(tensor))) is not None:
                    yield f"the optimizer's {kind} of {shard.name}", bits

    def addresses(self) -> list[int]:
        """Return the memory addresses of the weights and optimizer state tensors.

        The result of `regions` can be reused until one of these addresses changes.
        """
        places = self._cast_places()
        self.is_edited = self.is_edited or self._comparison.has_found_edit(places)
        held = self._with_state(self._holders[0])
        if not _PLAIN.issuperset(map(type, held)):
            held = [_local(it) for shard in self._shards for it in shard.tensors().values()]
        return [self.is_edited, *places, *map(Tensor.data_ptr, held)]

    def updated_tensors(self) -> list[Tensor]:
        """Return the weights and the state that an update changes, except quantized ones."""
        held = self._with_state(self._holders[1])
        if _PLAIN.issuperset(map(type, held)):
            return held
        return [it for it in map(_local, held) if type(it) in _PLAIN]

    def _with_state(self, weights: list[Tensor]) -> list[Any]:
        # This holds the GIL in every step, so it runs no Python for each plain tensor.
        held = weights.copy()
        for it in self._holders[2]:
            held += getattr(it, "param_to_inner_param", {}).values()
            for by_weight in it.state, getattr(it, "_scales", {}):
                # Some optimizers also keep a counter next to the weights' dicts.
                states = filter(dict.__instancecheck__, by_weight.values())
                held += chain.from_iterable(map(dict.values, states))
        return held

    def regions(self) -> list[Region]:
        """Return the flat slices of weights and optimizer state that this rank saves in a snapshot.

        If several ranks hold the same elements, each saves a different part of them.
        """
        parts = self._own_parts()
        edited = (it.cast_regions(own) for it, own in parts if self.is_edited)
        return [*chain(*(it.regions(own) for it, own in parts), *edited)]

    def _own_parts(self) -> list[tuple[_Shard, range]]:
        alike: defaultdict[tuple[int, int], list[_Shard]] = defaultdict(list)
        for shard in self._shards:
            alike[shard.copy, shard.copies].append(shard)
        return [
            (shard, own)
            for place, shards in alike.items()
            for shard, own in zip(shards, divide([s.size for s in shards], *place), strict=True)
            if own
        ]

    def replicated(self) -> dict[str, Replicated]:
        """Return what this rank takes for replicated in each of its groups, by the group's name."""
        groups = {it.name: it.size for pair in self._owners for it in pair if it.size > 1}
        found = {}
        for name, size in groups.items():
            of_group = (it for it in self._shards if it.name.startswith(f"{name} chunk "))
            found[name] = _replicated([it for it in of_group if it.copies == size and it.size])
        return found

    def weights(self) -> Iterator[tuple[str, Tensor]]:
        """Yield the weights that this rank updates, each with the name of its parameter."""
        return ((shard.name, _local(shard.weight).detach()) for shard in self._trained)

    def expected_bytes(self) -> int:
        """Estimate the size of this rank's snapshot, even before the optimizer has any state."""
        return sum(it.expected_bytes(self.is_edited) // it.copies for it in self._shards if it.size)

    @torch.no_grad()
    def load(self, source: Source) -> list[str]:
        """Restore this rank's state, and then the model's weights. All ranks must call this.

        Returns the names of the tensors that then differ from what was saved.
        """
        self.find_again()
        weights = {shard.name: _local(shard.weight) for shard in self._shards if shard.size}
        in_fp8 = {name: it for name, it in weights.items() if fp8_tensors.parts(WEIGHT, it)}
        source = fp8_tensors.WithFp8Weights(source, in_fp8)
        self._load(source)
        return self._differing(source)

    def _load(self, source: Source) -> None:
        for shard in self._trained:
            drop_converted(shard.state.get(shard.updated, {}) if shard.size else {})
        self._read(source)
        for shard in self._trained:
            from_tensors(shard.state.get(shard.updated, {}))
        for leaf in leaves(self._optimizer):
            if hasattr(leaf.optimizer, "sub_optimizers"):
                # A checkpoint has the state as the outer optimizer saw it after the last update.
                leaf.optimizer._sync_sub_optimizers_state_to_hdo()
        is_edited = any(EDITED in source.forms(it.name) for it, _ in self._parts_to_read())
        anywhere = torch.tensor(int(is_edited), device="cuda")
        torch.distributed.all_reduce(anywhere)
        if self._optimizer is None:
            return
        _rebuild_weights(self._chunks, self._optimizer)
        if anywhere:
            self._read(source, are_edits=True)
            _gather_weights(self._chunks, self._optimizer)

    def _differing(self, source: Source) -> list[str]:
        # The tensors are looked up anew, in case the load has only filled copies of them.
        self.find_again()
        parts = self._parts_to_read()
        read = [r for it, part in parts for r in (*it.regions(part), *it.cast_regions(part))]
        names = [f"the {it.kind} of {it.parameter}" for it in source.differing(read)]
        for group in self._sharing_groups():
            shared = (it for it in self._shards if it.size and it.group is group)
            if not are_alike((r for it in shared for r in it.regions(range(it.size))), group):
                names.append("a tensor that the replicas share")
        return names

    def _parts_to_read(self) -> list[tuple[_Shard, range]]:
        """Return the elements that this rank reads itself. The others arrive by broadcasts."""
        whole = [(it, range(it.size)) for it in self._shards if it.size and it.group is None]
        return whole + [(it, part) for it, part in self._own_parts() if it.group is not None]

    def _sharing_groups(self) -> list[ProcessGroup]:
        return list(dict.fromkeys(it.group for it in self._shards if it.group is not None))

    def _read(self, source: Source, *, are_edits: bool = False) -> None:
        """Fill all of this rank's tensors, or else those of the model that were saved."""

        def regions(shard: _Shard, elements: range, forms: dict[str, Form]) -> list[Region]:
            shard.complete(forms)
            return [*(shard.cast_regions if are_edits else shard.regions)(elements)]

        shared = {shard.name: shard for shard in self._shards if shard.group is not None}
        own = self._parts_to_read()
        source.read([r for it, part in own for r in regions(it, part, source.forms(it.name))])
        for group in self._sharing_groups():
            parts = [
                Part(shard.name, elements.start, elements.stop, source.forms(shard.name))
                for shard, elements in own
                if shard.group is group
            ]
            for rank, read in gather_parts(parts, group).items():
                of_parts = (
                    regions(shared[name], range(start, stop), forms)
                    for name, start, stop, forms in read
                )
                broadcast(chain.from_iterable(of_parts), rank, group)


def _replicated(shards: Sequence[_Shard]) -> Replicated:
    layout: list[object] = []
    moments = {}
    for shard in shards:
        is_trained = shard.optimizer is not None
        state = shard.state.get(shard.updated, {}) if is_trained else {}
        for kind, tensor in sorted(shard.tensors().items()):
            layout.append((shard.name, is_trained, kind, tensor.dtype, tensor.shape))
            is_plain = type(tensor) is Tensor and tensor.is_floating_point()
            is_moment = is_plain and kind in state and tensor.numel() == shard.size
            if is_moment and tensor.is_contiguous() and tensor.untyped_storage().size():
                moments[f"{kind} of {shard.name}"] = tensor
    return Replicated(layout, moments)


def leaves(optimizer: Any) -> Iterator[Any]:
    """Yield the Megatron optimizers within `optimizer` that each wrap one torch optimizer."""
    if hasattr(optimizer, "chained_optimizers"):
        for chained in optimizer.chained_optimizers:
            yield from leaves(chained)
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
            of_fsdp |= {shard.weight: shard for shard in own}
            parameters = [(shard.name, shard.weight, shard.is_expert) for shard in own]
        else:
            named = chunk.named_parameters()
            parameters = [(n, p, not getattr(p, "allreduce", True)) for n, p in named]
        for name, parameter, is_expert in parameters:
            owners = experts if is_expert else dense
            names.setdefault(parameter, (f"{owners.name} chunk {number} {name}", owners))
    dealt_out = {leaf for layer_wise in _layer_wise(optimizer) for leaf in leaves(layer_wise)}
    # A script may freeze or add parameters after it has built the optimizer.
    updated = {parameter for parameter in of_fsdp if parameter.requires_grad}
    for chunk in chunks:
        if not hasattr(chunk, "param_to_bucket_group"):
            updated.update(p for p in chunk.parameters() if p.requires_grad)
        elif _is_sharded([chunk]) or any(_layer_wise(optimizer)):
            updated.update(chunk.param_to_bucket_group)
    for number, leaf in enumerate(leaves(optimizer)):
        offloaded = _sub_optimizers(leaf.optimizer)
        for place, (weight, parameter, start) in enumerate(_weights(leaf)):
            keeper = offloaded.get(weight, leaf.optimizer)
            updated.add(parameter)
            unknown = f"rank {torch.distributed.get_rank()} optimizer {number} weight {place}"
            name, owners = names.get(parameter, (unknown, Owners("")))
            copy, copies = (0, 1) if leaf in dealt_out else (owners.rank, owners.size)
            if parameter in of_fsdp:
                start, copy, copies = of_fsdp[parameter].place
            elif _is_distributed(leaf) and copies > 1:
                # Only --num-distributed-optimizer-instances gives a shard to several ranks.
                copy = leaf.distributed_optimizer_instance_id
                copies //= leaf.data_parallel_group.size()
            cast = parameter if _is_cast(leaf, weight, parameter) else None
            group = owners.sharing(weight, copies)
            yield _Shard(name, weight, leaf.optimizer, keeper, start, copy, copies, cast, group)
    for parameter, (name, owners) in names.items():
        is_reloaded = hasattr(getattr(parameter, "orig_param", parameter), IS_RELOADED)
        if not (parameter in updated or is_reloaded) and parameter.is_contiguous():
            held = (
                of_fsdp[parameter].place if parameter in of_fsdp else (0, owners.rank, owners.size)
            )
            yield _Shard(
                name, parameter, None, None, *held, group=owners.sharing(parameter, held[2])
            )


def _weights(leaf: Any) -> Iterator[tuple[Tensor, Tensor, int]]:
    """Yield (tensor, model parameter, offset) for each tensor that an optimizer updates.

    The tensor may be a shard of the parameter, and then starts at that offset within it.
    """
    groups = [group["params"] for group in leaf.optimizer.param_groups]
    if _is_distributed(leaf):
        # Before 0.20, model_param_group_index_map is wrong for a group with both kinds.
        kinds = zip(groups, leaf.model_fp32_groups, leaf.model_float16_groups, strict=True)
        for weights, in_float32, in_half in kinds:
            for weight, parameter in zip(weights, in_float32 + in_half, strict=True):
                yield weight, parameter, leaf._get_model_param_range_map(parameter)["param"].start
        return
    halves = (p for group in getattr(leaf, "float16_groups", ()) for p in group)
    masters = (p for group in getattr(leaf, "fp32_from_float16_groups", ()) for p in group)
    parameters = dict(zip(masters, halves, strict=True))
    for weight in (p for group in groups for p in group):
        yield weight, parameters.get(weight, weight), 0


def _sub_optimizers(optimizer: Any) -> dict[Tensor, Any]:
    """Map each weight to the CPU or GPU sub-optimizer that updates it.

    Only --optimizer-cpu-offload has such sub-optimizers. Without that flag, the result is empty.
    """
    return {
        optimizer.inner_param_to_orig_param[updated]: inner
        for inner in getattr(optimizer, "sub_optimizers", ())
        for group in inner.param_groups
        for updated in group["params"]
    }


def _is_cast(leaf: Any, *pair: Tensor) -> bool:
    """Return whether an update casts one plain tensor into the other, and does so at once."""
    is_plain = all(type(it.detach()) is Tensor and it.is_cuda and it.is_contiguous() for it in pair)
    is_mixed = is_plain and pair[0].dtype != pair[1].dtype
    return is_mixed and not getattr(leaf.config, "reuse_grad_buf_for_mxfp8_param_ag", False)


def _rebuild_weights(chunks: Sequence[Any], optimizer: Any) -> None:
    """Recompute the model's weights from the master weights, as an optimizer step does."""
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
    """All-gather the model's weights, so that each replica has those that other replicas update."""
    for layer_wise in _layer_wise(optimizer):
        if not getattr(layer_wise, "use_buffer_param_sync", False):
            layer_wise.allgather_params()
    for chunk in chunks if _is_sharded(chunks) else ():
        chunk.start_param_sync(force_sync=True)


def _is_sharded(chunks: Sequence[Any]) -> bool:
    return any(getattr(chunk.ddp_config, "use_distributed_optimizer", False) for chunk in chunks)


def _layer_wise(optimizer: Any) -> Iterator[Any]:
    """Yield the optimizers that assign each whole parameter to one replica, as Muon's does."""
    if hasattr(optimizer, "allgather_params"):
        yield optimizer
    for chained in getattr(optimizer, "chained_optimizers", ()):
        yield from _layer_wise(chained)


def _is_distributed(leaf: Any) -> bool:
    return hasattr(leaf, "model_param_group_index_map")


def _local(tensor: Tensor) -> Tensor:
    return tensor._local_tensor if isinstance(tensor, DTensor) else tensor


def _bits_of(tensor: Tensor) -> Tensor | None:
    """Return the plain tensor with the values of a possibly quantized one, if it has memory."""
    held = tensor.data, vars(tensor).get("_data"), vars(tensor).get("_rowwise_data")
    return next((it for it in held if type(it) is Tensor and it.untyped_storage().size()), None)


def _device(form: Form) -> str:
    return "cuda" if form.is_cuda else "cpu"
