"""A model's megatron-core configuration and layer spec, and the configuration of one TP slot.

megatron-core derives every local size by dividing a global size by the size of the TP group. If a
rank's configuration has *its own local sizes times the TP degree*, the rank therefore builds
exactly the shard that it should hold, and the ranks of one group may have different configurations.
Transformer Engine's layers divide in the same way. So an axis is fully described by the
configuration fields that are proportional to its number of sharding units (atoms).

Configurations are always copied, because constructing a new one would derive other fields from the
changed ones.
"""

from __future__ import annotations

from collections.abc import Mapping
from copy import copy
from dataclasses import dataclass, field, replace
from functools import reduce
from math import gcd
from typing import Any, Final

import torch

from everstep.ntp.layout.atoms import (
    EXPERT,
    EXPERT_BLOCK,
    KV_GROUP,
    MLP_COLUMN,
    QUERY_HEAD,
    VOCAB_ROW,
    Axis,
)
from everstep.ntp.layout.model_metadata import NOT_IN_FLOAT64, ModelRefused
from everstep.ntp.uneven.model.recurrent import DELTA_NET
from everstep.ntp.uneven.model.slot import Slot
from everstep.ntp.uneven.model.split_kv_groups import SplitKvGroups

GPT_OPTIONS: Final[Mapping[str, Any]] = {
    "max_sequence_length": 4096,
    "position_embedding_type": "rope",
    "rope_scaling": False,
    "rope_scaling_factor": 8.0,
    "rotary_base": 10_000,
    "rotary_percent": 1.0,
    "seq_len_interpolation_factor": None,
    "share_embeddings_and_output_weights": False,
    "vocab_size": None,
}
"""The arguments of GPTModel, with their defaults. As in Megatron Bridge, they are attributes of the
configuration."""
YARN_OPTIONS: Final[Mapping[str, Any]] = {
    "yarn_rotary_scaling_factor": 1.0,
    "yarn_original_max_position_embeddings": 4096,
    "yarn_beta_fast": 32.0,
    "yarn_beta_slow": 1.0,
    "yarn_mscale": 1.0,
    "yarn_mscale_all_dim": 0.0,
    "yarn_correction_range_round_to_int": True,
}
"""The defaults of a model whose position_embedding_type is yarn."""
OWN_OPTIONS: Final[Mapping[str, Any]] = {
    "attn_logit_softcapping": None,
    "columns_per_atom": 1,
    "embedding_multiplier": None,
    "final_logit_softcapping": None,
    "hybrid_layer_pattern": None,
    "moe_router_group_scores": None,
    "post_layernorm": False,
    "pre_layernorm": True,
    "qk_l2_norm": False,
    "qk_layernorm_across_heads": False,
    "rope_scaling_band": None,
    "scaled_down": None,
    "window_rotary_base": None,
}
"""Additional configuration attributes that some or all versions of megatron-core lack. The
docstring of the setting model.megatron describes those that everstep adds."""

UNDIVIDED: Final[Mapping[str, Any]] = {
    "pipeline_model_parallel_size": 1,
    "pipeline_model_parallel_layout": None,
    "virtual_pipeline_model_parallel_size": None,
    "num_layers_in_first_pipeline_stage": None,
    "num_layers_in_last_pipeline_stage": None,
    "account_for_embedding_in_pipeline_split": False,
    "account_for_loss_in_pipeline_split": False,
    "expert_model_parallel_size": 1,
    "context_parallel_size": 1,
}
FOR_GPUS: Final[Mapping[str, Any]] = {
    "apply_rope_fusion": False,
    "bias_activation_fusion": False,
    "bias_dropout_fusion": False,
    "fp8": None,
    "masked_softmax_fusion": False,
    "persist_layer_norm": False,
    "use_te_activation_func": False,
}
_SMALL: Final = {
    "hidden_size": 32,
    "kv_lora_rank": 16,
    "linear_key_head_dim": 8,
    "linear_value_head_dim": 8,
    "mamba_head_dim": 8,
    "mamba_state_dim": 8,
    "moe_ffn_hidden_size": 8,
    "q_lora_rank": 24,
}
SMALL_ATOMS: Final = 7


@dataclass(frozen=True, slots=True)
class Definition:
    """A model, defined by its configuration and layer spec."""

    config: Any
    """The configuration at TP degree 1, with all options as attributes."""
    spec: Any = None
    """The layer spec, or a function from a configuration to one. None selects megatron-core's
    default for the configuration."""
    own_axes: Mapping[Axis, tuple[str, ...]] = field(default_factory=dict)
    """The configuration fields that give the size of each custom sharding axis. These axes add to
    or replace the usual ones. A field may be nested, as in
    ``per_block_parameters.0.mlp.ffn_hidden_size``."""

    @property
    def axes(self) -> dict[Axis, tuple[str, ...]]:
        """The model's possible sharding axes, with the config fields that scale with each."""
        config = self.config
        axes: dict[Axis, tuple[str, ...]] = {
            KV_GROUP: ("num_query_groups", "num_attention_heads"),
            MLP_COLUMN: ("ffn_hidden_size",),
            VOCAB_ROW: ("vocab_size",),
            EXPERT: ("num_moe_experts",),
            "shared_column": ("moe_shared_expert_intermediate_size",),
        }
        if "M" in (config.hybrid_layer_pattern or ""):
            axes["state_group"] = ("mamba_num_groups", "mamba_num_heads")
        if config.experimental_attention_variant in DELTA_NET:
            axes["linear_head"] = ("linear_num_key_heads", "linear_num_value_heads")
        for number, block in enumerate(getattr(config, "per_block_parameters", ())):
            path = f"per_block_parameters.{number}"
            if block.attention.num_query_groups:
                axes[KV_GROUP] += (f"{path}.attention.num_query_groups",)
            name = f"mlp_{block.mlp.ffn_hidden_size}_column"
            axes[name] = (*axes.get(name, ()), f"{path}.mlp.ffn_hidden_size")
        usual = {a: fields for a, fields in axes.items() if all(map(self.value, fields))}
        return usual | dict(self.own_axes)

    def value(self, name: str) -> Any:
        """Return the value of a configuration field, given its dotted name."""
        return reduce(_part, name.split("."), self.config)

    def atoms(self, axis: Axis) -> int:
        """Return into how many equal sharding units the model's sizes along `axis` can be split."""
        fields, columns = self.axes[axis], int(self.config.columns_per_atom)
        most = gcd(*map(self.value, fields))
        if axis != VOCAB_ROW and not axis.endswith("_column"):
            return most
        if most % columns:
            raise ModelRefused(
                f"{fields[0]} is {most}, which is not a multiple of columns_per_atom ({columns}). "
                f"Set it to {most + -most % columns}, or set columns_per_atom to "
                f"{gcd(most, columns)}."
            )
        return most // columns

    def changed(self, values: Mapping[str, Any]) -> Definition:
        """Return a copy of the model with new values for some configuration fields."""
        config = copy(self.config)
        for name, value in values.items():
            *path, last = name.split(".")
            setattr(reduce(_own_part, path, config), last, value)
        return replace(self, config=config)

    def resized(self, atoms: Mapping[Axis, int]) -> Definition:
        """Return a copy of the model with the given number of sharding units on some axes."""
        return self.changed(
            {
                name: self.value(name) // self.atoms(axis) * count
                for axis, count in atoms.items()
                for name in self.axes[axis]
            }
        )

    def small(self) -> Definition:
        """Return a scaled-down model with the same tensor names, which runs quickly on a CPU."""
        config = self.config
        atoms = {axis: min(self.atoms(axis), SMALL_ATOMS) for axis in self.axes}
        if EXPERT in atoms:
            enough = (config.moe_router_num_groups or 2) * (config.moe_router_topk + 1)
            atoms[EXPERT] = min(config.num_moe_experts, enough)
        sizes = {n: size for n, size in _SMALL.items() if (getattr(config, n, 0) or 0) > size}
        return self.resized(atoms).changed(sizes | (config.scaled_down or {}))


@dataclass(frozen=True, slots=True)
class ModelNumerics:
    """The job settings that determine how a model is computed."""

    dtype: torch.dtype
    """The data type of parameters and activations."""
    sequence_parallel: bool = False
    recompute: str | None = None
    """Activation checkpointing: None, "selective" (core attention) or "full" (whole layers)."""
    implementation: str | None = "local"
    """The layers to use: "local" (megatron-core's), "transformer_engine", or None to let
    `_suits_engine` choose."""
    sums_shared_keys: bool = False
    """Whether to sum the gradient of the positional key that all heads share in multi-latent
    attention (`ntp.uneven.model.latent`)."""
    fills: bool = False
    """Whether modules initialize their parameters."""
    shares_sequences: bool = False
    """Whether the job uses context parallelism (`ntp.uneven.model.context_parallel`)."""
    fixed_microbatches: bool = False
    """Whether failures leave the microbatches unchanged, so that a loss may depend on them."""
    token_ids: int | None = None
    """The number of real token ids. Later vocabulary rows are padding, and get no probability."""


def slot_config(model: Definition, numerics: ModelNumerics, slot: Slot) -> Any:
    """Return the configuration of one TP rank, which has no parallelism except its TP group."""
    from megatron.core.tensor_parallel import layers
    from megatron.core.utils import is_te_min_version

    implementation = numerics.implementation or (
        "transformer_engine" if _suits_engine(model, numerics.dtype) else "local"
    )
    degree, is_local = slot.group.size(), implementation == "local"
    # The router chooses among all experts.
    cut = [axis for axis in slot.owned if axis not in (EXPERT, EXPERT_BLOCK, QUERY_HEAD)]
    local = model.resized({axis: slot.atoms(axis) * degree for axis in cut})
    if slot.all_heads:
        local = local.changed(SplitKvGroups.of(model.config, slot).fields)
    ours = {
        "tensor_model_parallel_size": degree,
        **UNDIVIDED,
        "sequence_parallel": numerics.sequence_parallel and degree > 1,
        "transformer_impl": implementation,
        "params_dtype": numerics.dtype,
        "pipeline_dtype": numerics.dtype,
        "bf16": numerics.dtype is torch.bfloat16,
        "fp16": numerics.dtype is torch.float16,
        # The schedule divides nothing: gradients are sums over tokens.
        "calculate_per_token_loss": True,
        "perform_initialization": numerics.fills,
        "fixed_microbatches": numerics.fixed_microbatches,
        # Parameters move to the GPU when they are bound to their values. With CPU initialization,
        # Transformer Engine would initialize its unsharded weights here.
        "use_cpu_initialization": is_local,
        "deallocate_pipeline_outputs": False,
        "overlap_p2p_comm_warmup_flush": False,
        "batch_p2p_comm": False,
        # `ntp.uneven.model.layers` implements these two itself.
        "recompute_granularity": None,
        "mtp_num_layers": None,
    }
    if model.config.cross_entropy_loss_fusion is None:
        # Megatron rejects older kernels as unstable, and recompiles its own for each TP degree.
        is_fused = not is_local and is_te_min_version("2.19.0")
        ours |= {"cross_entropy_loss_fusion": is_fused, "cross_entropy_fusion_impl": "te"}
    if not torch.cuda.is_available():
        ours |= FOR_GPUS
    if numerics.shares_sequences and model.config.multi_latent_attention:
        # That kernel counts positions from 0.
        ours["apply_rope_fusion"] = False
    # megatron-core's own linear layers need Apex for it, and the output layer is always one.
    if not layers._grad_accum_fusion_available:
        ours["gradient_accumulation_fusion"] = False
    return local.changed(ours | (NOT_IN_FLOAT64 if numerics.dtype is torch.float64 else {})).config


def _suits_engine(model: Definition, dtype: torch.dtype) -> bool:
    """Return whether Transformer Engine is installed and has fused attention for the model.

    The fused kernels must exist on every kind of GPU, because Transformer Engine's fallback keeps
    all attention scores, which `ntp.uneven.model.attention` never does.
    """
    from megatron.core.extensions.transformer_engine import HAVE_TE

    config = model.config
    return bool(
        HAVE_TE
        and torch.cuda.is_available()
        and dtype in (torch.bfloat16, torch.float16)
        and config.kv_channels in range(8, 129, 8)
        and config.softmax_type == "vanilla"
        and not (config.multi_latent_attention or config.attn_logit_softcapping)
        and config.experimental_attention_variant not in DELTA_NET
        and not (config.hybrid_layer_pattern or config.window_size)
    )


def _part(parent: Any, key: str) -> Any:
    return parent[int(key)] if isinstance(parent, list) else getattr(parent, key)


def _own_part(parent: Any, key: str) -> Any:
    """Replace the attribute or item `key` of `parent` with a shallow copy, and return the copy."""
    part = copy(_part(parent, key))
    if isinstance(parent, list):
        parent[int(key)] = part
    else:
        setattr(parent, key, part)
    return part
