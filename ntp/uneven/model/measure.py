"""Finds the tensors of a model, and how they are sharded, by building the model.

*Sharding.* The model is built on the meta device, once unchanged, and once for each axis with one
more sharding unit (atom). A tensor that grows belongs to that axis, and the growth is the size of
an atom. Growth does not reveal that a parameter fuses several blocks, such as gates and ups. That
is read from its ``partition_sizes`` or ``partition_stride``, or from the way in which megatron-core
saves it.

*Partial gradients.* A scaled-down copy runs forward and backward as one of two TP slots. All of its
sharded weights are NaN, and its fake process group returns finite numbers for every all-reduce. A
replicated tensor therefore gets a NaN gradient if that gradient depends on the slot's own atoms
with no all-reduce in between.

*Custom initialization.* In a scaled-down copy, uninitialized memory is set to NaN too, which
reveals the tensors that their modules initialize.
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
from everstep.ntp.uneven.model.attention import CausalAttention
from everstep.ntp.uneven.model.binding import tensors_of
from everstep.ntp.uneven.model.definition import Definition, ModelNumerics
from everstep.ntp.uneven.model.latent import KEYS_DOWN
from everstep.ntp.uneven.model.layers import build_chunk
from everstep.ntp.uneven.model.megatron_cpu import prepare
from everstep.ntp.uneven.model.slot import Slot

EXACT = ModelNumerics(torch.float64)
_OF_GROUPS = ("linear_qkv.weight", "linear_qkv.bias", "linear_proj.weight", "softmax_offset")


class FakeGroup(dist.ProcessGroup):
    """A fake process group of size `ranks`, in which this process is rank 0.

    If the size is above 1, an all-reduce fills its tensor with ones.
    """

    def __init__(self, ranks: int = 1) -> None:
        super().__init__(0, ranks)  # type: ignore[call-arg]

    def allreduce(self, tensors: Any, _options: Any = None) -> Any:  # type: ignore[override]
        """Fake an all-reduce."""
        if self.size() > 1:
            tensors[0].data.fill_(1)
        return self

    def wait(self) -> None:
        """Return at once, since no operation is pending."""

    def read(self, tensor: Tensor) -> Tensor:
        """Return the tensor unchanged, in place of `StableGroup.read`."""
        return tensor


class _Built(NamedTuple):
    """The shape of a parameter, and the sizes of its fused parts (such as gate and up), if any."""

    shape: tuple[int, ...]
    blocks: Sequence[int] | None


def whole_slot(model: Definition, ranks: int = 1) -> Slot:
    """Return the description of a TP rank that owns every shard, to build the unsharded model.

    The rank is in a fake TP group of size `ranks`.
    """
    return Slot({axis: (Range(0, model.atoms(axis)),) for axis in model.axes}, FakeGroup(ranks))


def measure(model: Definition) -> ModelMetadata:
    """Return a model's metadata. Raises ModelRefused, and any error from building its modules."""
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
    cores = (module for module in whole.modules() if isinstance(module, CausalAttention))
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
    kinds = {type(module) for module in model.modules()}
    return tuple(sorted(k.__name__ for k in kinds if k.__module__.split(".")[0] not in libraries))


def _other_mixers(model: nn.Module) -> tuple[str, ...]:
    """Return the attention and MLP classes that may mix sequence positions in unknown ways.

    These are all classes except megatron-core's attention and MLP, and everstep's replacements.
    """
    harmless = ["IdentityOp", "MLP", "ExpertShard", "SelfAttention", "MLASelfAttention"]
    harmless += ("CausalAttention", "TEDotProductAttention")
    suffixes = (".self_attention", ".core_attention", ".mlp")
    found = {
        type(module).__name__ for name, module in model.named_modules() if name.endswith(suffixes)
    }
    return tuple(sorted(found.difference(harmless)))


def _pieces(model: Definition, specs: Sequence[TensorSpec]) -> int:
    """Return the number of parts into which `split_kv_groups` can split a KV group."""
    heads, groups = model.config.num_attention_heads, model.config.num_query_groups
    attention = [spec for spec in specs if spec.axis == KV_GROUP]
    if not attention or heads == groups or len(model.axes[KV_GROUP]) != 2:
        return 1
    if not all(spec.name.endswith(_OF_GROUPS) for spec in attention):
        return 1
    return gcd(heads // groups, *(spec.shape[spec.atom_dim + 1] for spec in attention))


def usual_value(name: str) -> float | None:
    """Return the default initial value of a tensor with this name, or None if it is random."""
    if "norm" in name and name.endswith("weight"):
        return 1.0
    return 0.0 if name.endswith(("bias", Update.EXPERT_SHARES)) else None


def filled(model: Definition, slot: Slot, seed: int) -> nn.Module:
    """Build the model with the initial values that its modules give it.

    Linear layers with the default `init_method` stay uninitialized, and so take no memory.
    """
    from megatron.core.tensor_parallel import layers

    methods = ("init_method", "output_layer_init_method", "embedding_init_method")
    usual = {repr(None), *(repr(getattr(model.config, name)) for name in methods)}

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

    # The MambaMixer of megatron-core 0.16 reads this group from `parallel_state`.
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
    """Yield the fused parameters that megatron-core splits when it saves a checkpoint.

    Each comes as its name and the number of rows in each part. Only `self_attention` and `mlp`
    modules are searched.
    """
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
    """Return the tensor specs of each sharded parameter."""
    cuts: dict[str, list[TensorSpec]] = {}
    for axis, fields in model.axes.items():
        atoms, slot = model.atoms(axis), whole_slot(model)
        slot.owned = {**slot.owned, axis: (Range(0, atoms), Range(0, 1))}
        grown = _sizes(_on_meta(model, slot))
        if new := sorted(grown.keys() ^ base.keys()):
            raise ModelRefused(
                f"{new[0]} appears or disappears when axis {axis} grows from {atoms} to "
                f"{atoms + 1} atoms (units of sharding). Keep all atoms in one tensor, with a "
                "dimension for them."
            )
        changed = [name for name in base if grown[name].shape != base[name].shape]
        if not changed and axis in model.own_axes:
            raise ModelRefused(
                f"No tensor grows with {', '.join(fields)}, the fields of axis {axis}. Take sizes "
                "from the configuration that is passed to each module, or remove the axis."
            )
        for name in changed:
            if name in cuts:
                raise ModelRefused(
                    f"{name} grows with {cuts[name][0].axis} and with {axis}, but can be sharded "
                    "along only one axis. List the fields of both in one axis."
                )
            cuts[name] = _cut(model, name, axis, base[name], grown[name])
    return cuts


def _cut(model: Definition, name: str, axis: Axis, base: _Built, grown: _Built) -> list[TensorSpec]:
    atoms, shape = model.atoms(axis), base.shape
    dim, *others = (dim for dim, size in enumerate(shape) if size != grown.shape[dim])
    before, after = (list(built.blocks or [built.shape[dim]]) for built in (base, grown))
    if sum(before) != shape[dim]:
        raise ModelRefused(
            f"The partition_sizes of {name} add up to {sum(before)}, but it has {shape[dim]} rows. "
            "Set them to the local number of rows of each block."
        )
    rows = [more - some for some, more in zip(before, after, strict=True)]
    if others or [atoms * width for width in rows] != before:
        raise ModelRefused(
            f"{name} is {shape} with {atoms} atoms (units of sharding) of {axis} and {grown.shape} "
            f"with {atoms + 1}, so no single dimension is proportional to the atoms. "
            + _unnamed(model, name, shape)
        )

    def split(width: int, *blocks: int) -> tuple[int, ...]:
        return (*shape[:dim], *blocks, atoms, *([width] if width > 1 else []), *shape[dim + 1 :])

    if len(set(rows)) == 1:
        blocks = [len(rows)] if len(rows) > 1 else []
        return [TensorSpec(name, axis, split(rows[0], *blocks), dim + len(blocks))]
    if dim:
        raise ModelRefused(
            f"{name} has blocks of {before} along dimension {dim}. Put blocks of different widths "
            "along the first dimension, or make them separate parameters."
        )
    return [TensorSpec(f"{name}#{n}", axis, split(width), 0) for n, width in enumerate(rows)]


def _check_division(model: Definition, base: Mapping[str, _Built], cuts: Mapping[str, Any]) -> None:
    """Raise ModelRefused if a module does not divide its sizes by the TP degree as expected.

    The check doubles the model's sharded sizes and builds one rank at TP degree 2. That rank's
    tensors must have the same shapes as those of the original model at TP degree 1.
    """
    for name, tensor in tensors_of(_on_meta(model, whole_slot(model, 2))).items():
        shape, wanted = tuple(tensor.shape), base[name].shape
        if shape != wanted:
            remedy = "Its module ignores the TP group. Divide its sizes by pg_collection.tp.size()."
            raise ModelRefused(
                f"{name} is {wanted} at TP degree 1, but {shape} for the same shard at degree 2. "
                + (remedy if name in cuts else _unnamed(model, name, wanted))
            )


def _unnamed(model: Definition, name: str, shape: tuple[int, ...]) -> str:
    """Return error text that names the config fields on which the shape of tensor `name` depends.

    It names only fields that belong to no sharding axis, and says how to declare an axis for them.
    """
    named = {"num_layers", "hidden_size"}.union(*model.axes.values())
    found = []
    for field, value in vars(model.config).items():
        if type(value) is int and field not in named:
            with suppress(Exception):  # Most fields do not accept arbitrary values.
                other = model.changed({field: 2 * value})
                if tensors_of(_on_meta(other, whole_slot(other)))[name].shape != shape:
                    found.append(f"{field} ({value})")
    return (
        f"It grows with {', '.join(found) or 'no other field'}. Have the provider list all fields "
        "that scale with the sharded dimension in one axis, as in "
        '`return config, spec, {"head": ("num_heads",)}`.'
    )


def _with_own_values(small: Definition) -> set[str]:
    """Return the names of the tensors that their modules initialize with non-default values."""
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
            f"A scaled-down copy of the model cannot be built ({error}). Give the sizes that it "
            "needs in model.megatron.scaled_down."
        ) from None
    tensors = tensors_of(one)
    saved = set(map(id, tensors.values()))
    for (name, buffer), again in zip(one.named_buffers(), other.buffers(), strict=True):
        if id(buffer) not in saved and not torch.equal(buffer.nan_to_num(), again.nan_to_num()):
            raise ModelRefused(
                f"{name} is random and is not saved, so it would differ between workers. Draw it "
                "from a generator with a fixed seed."
            )
    return {
        name
        for name, tensor in tensors.items()
        # torch initializes the position embeddings, but megatron-core would draw them again.
        if not name.startswith("embedding.")
        and not tensor.isnan().any()
        and tensor.unique().tolist() != [usual_value(name)]
    }


def _partial(small: Definition, numerics: ModelNumerics, cuts: Mapping[str, Any]) -> set[str]:
    """Return the names of the replicated tensors whose gradients must be summed over TP ranks."""
    model = build_chunk(small, numerics, whole_slot(small, 2)).double()
    tensors = tensors_of(model)
    for name, tensor in tensors.items():
        tensor.data.fill_(torch.nan if name in cuts else 0.1)
    tokens = torch.zeros(1, 8, dtype=torch.long)
    model(tokens, None, None, labels=tokens).sum().backward()
    return {
        name
        for name, tensor in tensors.items()
        if name not in cuts and tensor.grad is not None and tensor.grad.isnan().any()
    }


def _update(name: str, tensor: Tensor) -> Update:
    counting = (update for update in Update if name.endswith(f".router.{update}"))
    return Update.GRADIENT if tensor.requires_grad else next(counting, Update.NONE)


def _multiplied(
    config: Any, tensors: Mapping[str, Tensor], cuts: Mapping[str, list[TensorSpec]]
) -> Iterator[int]:
    """Yield the number of multiplications per token for each weight matrix, for counting FLOPs."""
    yield tensors[EMBEDDING].numel() * (1 + (config.mtp_num_layers or 0))
    for name, tensor in tensors.items():
        if name in cuts and cuts[name][0].axis == EXPERT:
            yield (
                0
                if name.endswith("bias")
                else tensor.numel() // len(tensor) * config.moe_router_topk
            )
        elif tensor.ndim > 1 and not name.startswith(("embedding.", OUTPUT)):
            yield tensor.numel()
