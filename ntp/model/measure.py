"""Finds the tensors of a model and their cuts in the model itself.

*Cuts.* The model is built on the meta device, once as it is, and once for each axis with one more
atom: what grew belongs to that axis, by as much as an atom takes. Growth does not show that a
parameter packs several things behind each other, such as gates and ups. That is read from its
``partition_sizes`` or ``partition_stride``, or from the pieces in which megatron-core saves it.

*Partial gradients.* A narrow copy runs forward and backward as one of two slots. All of its cut
weights are nan, and its group gives numbers for every sum. So a whole tensor has a gradient of nan
if that depends on the slot's own atoms with no sum in between.

*Own values.* In that copy, memory that nobody has filled is nan too.
"""

from __future__ import annotations

import traceback
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from math import gcd
from typing import Any, NamedTuple
from unittest.mock import patch

import torch
import torch.distributed as dist
from torch import Tensor, nn

from everstep.ntp.layout.atoms import EXPERT, KV_GROUP, Axis, TensorSpec, Update
from everstep.ntp.layout.model_metadata import EMBEDDING, OUTPUT, ModelMetadata, ModelRefused
from everstep.ntp.layout.ranges import Range
from everstep.ntp.model.attention import CausalAttention
from everstep.ntp.model.binding import tensors_of
from everstep.ntp.model.definition import Definition, ModelNumerics
from everstep.ntp.model.latent import KEYS_DOWN
from everstep.ntp.model.layers import build_chunk
from everstep.ntp.model.megatron_cpu import prepare
from everstep.ntp.model.slot import Slot

EXACT = ModelNumerics(torch.float64)
_OF_GROUPS = ("linear_qkv.weight", "linear_qkv.bias", "linear_proj.weight", "softmax_offset")


class Pretended(dist.ProcessGroup):
    """The first of so many `ranks`, without the others: a sum over several is 1."""

    def __init__(self, ranks: int = 1) -> None:
        super().__init__(0, ranks)  # type: ignore[call-arg]

    def allreduce(self, tensors: Any, _options: Any = None) -> Any:  # type: ignore[override]
        """Pretend to sum."""
        if self.size() > 1:
            tensors[0].data.fill_(1)
        return self

    def wait(self) -> None:
        """Nothing is under way."""

    def read(self, tensor: Tensor) -> Tensor:
        """As a StableGroup does."""
        return tensor


class _Built(NamedTuple):
    """A tensor's shape, and the widths of its blocks along the cut, if it has several."""

    shape: tuple[int, ...]
    blocks: Sequence[int] | None


def whole_slot(model: Definition, ranks: int = 1) -> Slot:
    """A slot that owns all atoms, and takes itself for one of so many."""
    return Slot({axis: (Range(0, model.atoms(axis)),) for axis in model.axes}, Pretended(ranks))


def measure(model: Definition) -> ModelMetadata:
    """Describe a model. Raises ModelRefused, and what its modules raise as they are built."""
    prepare()
    config, whole = model.config, _on_meta(model, whole_slot(model))
    base = _sizes(whole)
    cuts = _cuts(model, base)
    _check_division(model, base, cuts)
    partial, own, not_run = set[str](), _with_own_values(model.small()), None
    sums_shared_keys = False
    try:
        partial = _partial(model.small(), EXACT, cuts)
        if sums_shared_keys := any(KEYS_DOWN in name for name in partial):
            partial = _partial(model.small(), replace(EXACT, sums_shared_keys=True), cuts)
    except Exception as error:
        not_run = "".join(traceback.format_exception(error, limit=-2)).rstrip()
    tensors = tensors_of(whole)
    specs = tuple(
        replace(
            spec,
            partial_gradient=name in partial,
            update=_update(name, tensor),
            own_values=name in own,
        )
        for name, tensor in tensors.items()
        for spec in cuts.get(name, [TensorSpec(name, None, base[name].shape or (1,), -1)])
    )
    used = {spec.axis for spec in specs}
    cores = (each for each in whole.modules() if isinstance(each, CausalAttention))
    return ModelMetadata(
        layers=config.num_layers,
        tensors=specs,
        fields={axis: fields for axis, fields in model.axes.items() if axis in used},
        shares_embedding=bool(config.share_embeddings_and_output_weights or config.mtp_num_layers),
        multiplied=sum(_multiplied(config, tensors, cuts)),
        attention_channels=sum(core.channels for core in cores),
        sums_shared_keys=sums_shared_keys,
        not_run=not_run,
        pieces=_pieces(model, specs),
        active_experts=config.moe_router_topk if EXPERT in used else 0,
        other_mixers=_other_mixers(whole),
        own_modules=_own_modules(whole),
    )


def _own_modules(model: nn.Module) -> tuple[str, ...]:
    libraries = ("torch", "megatron", "everstep", "transformer_engine", "apex", "mamba_ssm", "fla")
    kinds = {type(each) for each in model.modules()}
    return tuple(sorted(k.__name__ for k in kinds if k.__module__.split(".")[0] not in libraries))


def _other_mixers(model: nn.Module) -> tuple[str, ...]:
    """The classes of modules in the places of attention and MLP that may mix positions in ways of
    their own: all but megatron-core's attention and MLP, and our experts."""
    harmless = ["IdentityOp", "MLP", "ExpertShard", "SelfAttention", "MLASelfAttention"]
    harmless += ("CausalAttention", "TEDotProductAttention")
    places = (".self_attention", ".core_attention", ".mlp")
    found = {type(each).__name__ for name, each in model.named_modules() if name.endswith(places)}
    return tuple(sorted(found.difference(harmless)))


def _pieces(model: Definition, specs: Sequence[TensorSpec]) -> int:
    """Into how many atoms `ntp.model.split_kv_groups` can cut a KV group."""
    heads, groups = model.config.num_attention_heads, model.config.num_query_groups
    attention = [each for each in specs if each.axis == KV_GROUP]
    if not attention or heads == groups or len(model.axes[KV_GROUP]) != 2:
        return 1
    if not all(each.name.endswith(_OF_GROUPS) for each in attention):
        return 1
    return gcd(heads // groups, *(each.shape[each.atom_dim + 1] for each in attention))


def usual_value(name: str) -> float | None:
    """What all elements of a tensor of this name begin with; None: they are drawn."""
    if "norm" in name and name.endswith("weight"):
        return 1.0
    return 0.0 if name.endswith(("bias", Update.EXPERT_SHARES)) else None


def filled(model: Definition, slot: Slot, seed: int) -> nn.Module:
    """The model with the values that its modules give it. Linear layers with the usual
    `init_method` stay untouched, and so take no memory."""
    from megatron.core.tensor_parallel import layers

    methods = ("init_method", "output_layer_init_method", "embedding_init_method")
    usual = {repr(None), *(repr(getattr(model.config, each)) for each in methods)}

    def fill(weight: Tensor, *sizes_and_method: Any, **_: Any) -> None:
        if repr(method := sizes_and_method[4]) not in usual:
            method(weight.data)

    torch.manual_seed(seed)
    with patch.object(layers, "_initialize_affine_weight_cpu", fill):
        return build_chunk(model, ModelNumerics(torch.float32, fills=True), slot)


def _on_meta(model: Definition, slot: Slot) -> nn.Module:
    with torch.device("meta"):
        return build_chunk(model, EXACT, slot)


def _sizes(model: Any) -> dict[str, _Built]:
    from megatron.core import parallel_state

    # The MambaMixer of megatron-core 0.16 asks for this group there.
    with patch.object(parallel_state, "_DATA_PARALLEL_GROUP_WITH_CP", model.pg_collection.dp_cp):
        saved = dict(_saved_blocks(model))
    sizes = {}
    for name, tensor in tensors_of(model).items():
        blocks = getattr(tensor, "partition_sizes", None) or saved.get(name)
        if not blocks and (stride := getattr(tensor, "partition_stride", 1)) > 1:
            blocks = [tensor.shape[getattr(tensor, "partition_dim", 0)] // stride] * stride
        sizes[name] = _Built(tuple(tensor.shape), blocks)
    return sizes


def _saved_blocks(model: Any) -> Iterator[tuple[str, list[int]]]:
    """The parameters of mixers and MLPs that megatron-core saves in pieces, with their rows."""
    for prefix, module in model.named_modules():
        if prefix.endswith((".self_attention", ".mlp")) and hasattr(module, "sharded_state_dict"):
            metadata = {"dp_cp_group": model.pg_collection.dp_cp}
            for name, entry in module.sharded_state_dict(f"{prefix}.", metadata=metadata).items():
                if hasattr(entry, "build"):
                    yield (
                        model.chunk.global_name(name, False),
                        [len(piece.data) for piece in entry.build()],
                    )


def _cuts(model: Definition, base: Mapping[str, _Built]) -> dict[str, list[TensorSpec]]:
    """The parameters that are cut, each with its tensors."""
    cuts: dict[str, list[TensorSpec]] = {}
    for axis, fields in model.axes.items():
        atoms, slot = model.atoms(axis), whole_slot(model)
        slot.owned = {**slot.owned, axis: (Range(0, atoms), Range(0, 1))}
        grown = _sizes(_on_meta(model, slot))
        if new := sorted(grown.keys() ^ base.keys()):
            raise ModelRefused(
                f"{new[0]} comes or goes with {atoms + 1} atoms of {axis} in the place of {atoms}; "
                "keep all atoms in one tensor, with a dimension for them"
            )
        changed = [name for name in base if grown[name].shape != base[name].shape]
        if not changed and axis in model.own_axes:
            raise ModelRefused(
                f"no tensor grows with {', '.join(fields)}, the fields of axis {axis}; take sizes "
                "from the configuration that a module is given, or leave the axis out"
            )
        for name in changed:
            if name in cuts:
                raise ModelRefused(
                    f"{name} grows with {cuts[name][0].axis} and with {axis}, but can be cut along "
                    "one axis only; name the fields of both in one axis"
                )
            cuts[name] = _cut(model, name, axis, base[name], grown[name])
    return cuts


def _cut(model: Definition, name: str, axis: Axis, base: _Built, grown: _Built) -> list[TensorSpec]:
    atoms, shape = model.atoms(axis), base.shape
    dim, *others = (dim for dim, size in enumerate(shape) if size != grown.shape[dim])
    before, after = (list(each.blocks or [each.shape[dim]]) for each in (base, grown))
    if sum(before) != shape[dim]:
        raise ModelRefused(
            f"the partition_sizes of {name} add up to {sum(before)}, but it has {shape[dim]} rows; "
            "give the rows that the slot has of each block"
        )
    rows = [more - some for some, more in zip(before, after, strict=True)]
    if others or [atoms * each for each in rows] != before:
        raise ModelRefused(
            f"{name} is {shape} with {atoms} atoms of {axis} and {grown.shape} with {atoms + 1}, "
            f"so no one dimension is in proportion to them; {_unnamed(model, name, shape)}"
        )

    def split(each: int, *blocks: int) -> tuple[int, ...]:
        return (*shape[:dim], *blocks, atoms, *([each] if each > 1 else []), *shape[dim + 1 :])

    if len(set(rows)) == 1:
        blocks = [len(rows)] if len(rows) > 1 else []
        return [TensorSpec(name, axis, split(rows[0], *blocks), dim + len(blocks))]
    if dim:
        raise ModelRefused(
            f"{name} has blocks of {before} along dimension {dim}; blocks of unlike width must be "
            "along the first one, or parameters of their own"
        )
    return [TensorSpec(f"{name}#{n}", axis, split(each), 0) for n, each in enumerate(rows)]


def _check_division(model: Definition, base: Mapping[str, _Built], cuts: Mapping[str, Any]) -> None:
    """A slot that owns everything has the same tensors at any degree."""
    for name, tensor in tensors_of(_on_meta(model, whole_slot(model, 2))).items():
        shape, wanted = tuple(tensor.shape), base[name].shape
        if shape != wanted:
            remedy = "its module ignores its group: divide sizes by pg_collection.tp.size()"
            raise ModelRefused(
                f"{name} is {wanted} at degree 1, but {shape} with the same atoms at degree 2; "
                + (remedy if name in cuts else _unnamed(model, name, wanted))
            )


def _unnamed(model: Definition, name: str, shape: tuple[int, ...]) -> str:
    """The remedy for a tensor that grows with fields which are on no axis."""
    named = {"num_layers", "hidden_size", *(each for some in model.axes.values() for each in some)}
    found = []
    for field, value in vars(model.config).items():
        if type(value) is int and field not in named:
            with suppress(Exception):  # Most fields cannot be just any number.
                other = model.changed({field: 2 * value})
                if tensors_of(_on_meta(other, whole_slot(other)))[name].shape != shape:
                    found.append(f"{field} ({value})")
    return (
        f"it grows with {', '.join(found) or 'no other field'}: have the provider name all fields "
        'that count its atoms in one axis, as in `return config, spec, {"head": ("num_heads",)}`'
    )


def _with_own_values(small: Definition) -> set[str]:
    """The tensors that their modules fill, with other values than usual."""
    empty = torch.empty

    def unfilled(*size: Any, **options: Any) -> Tensor:
        made: Tensor = empty(*size, **options)
        made.data.fill_(torch.nan if made.is_floating_point() else 0)
        return made

    try:
        with patch.object(torch, "empty", unfilled):
            one, other = (filled(small, whole_slot(small), seed) for seed in (0, 1))
    except Exception as error:
        raise ModelRefused(
            f"a narrow copy of the model cannot be built ({error}); give the sizes that it needs "
            "in model.megatron.scaled_down"
        ) from None
    tensors = tensors_of(one)
    saved = set(map(id, tensors.values()))
    for (name, buffer), again in zip(one.named_buffers(), other.buffers(), strict=True):
        if id(buffer) not in saved and not torch.equal(buffer.nan_to_num(), again.nan_to_num()):
            raise ModelRefused(
                f"{name} is random and is not saved, so each worker would have another one; draw "
                "it from a generator with a fixed seed"
            )
    return {
        name
        for name, each in tensors.items()
        # torch fills a table of positions, which megatron-core would draw anew.
        if not name.startswith("embedding.")
        and not each.isnan().any()
        and each.unique().tolist() != [usual_value(name)]
    }


def _partial(small: Definition, numerics: ModelNumerics, cuts: Mapping[str, Any]) -> set[str]:
    """The whole tensors whose gradients are partial."""
    model = build_chunk(small, numerics, whole_slot(small, 2)).double()
    tensors = tensors_of(model)
    for name, each in tensors.items():
        each.data.fill_(torch.nan if name in cuts else 0.1)
    tokens = torch.zeros(1, 8, dtype=torch.long)
    model(tokens, None, None, labels=tokens).sum().backward()
    return {
        name
        for name, each in tensors.items()
        if name not in cuts and each.grad is not None and each.grad.isnan().any()
    }


def _update(name: str, tensor: Tensor) -> Update:
    counting = (each for each in Update if name.endswith(f".router.{each}"))
    return Update.GRADIENT if tensor.requires_grad else next(counting, Update.NONE)


def _multiplied(
    config: Any, tensors: Mapping[str, Tensor], cuts: Mapping[str, list[TensorSpec]]
) -> Iterator[int]:
    """For each matrix, with how many of its elements a token is multiplied."""
    yield tensors[EMBEDDING].numel() * (1 + (config.mtp_num_layers or 0))
    for name, each in tensors.items():
        if name in cuts and cuts[name][0].axis == EXPERT:
            yield 0 if name.endswith("bias") else each.numel() // len(each) * config.moe_router_topk
        elif each.ndim > 1 and not name.startswith(("embedding.", OUTPUT)):
            yield each.numel()
