"""Qwen3-Next and the text models of Qwen3.5: gated delta nets, and gated attention between them."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Final

from everstep.ntp.layout.model_metadata import ModelRefused
from everstep.trainer.config.families.family import (
    Family,
    Keys,
    Ours,
    Packed,
    Theirs,
    expert_keys,
    partial_rotary,
    partial_rotary_keys,
)
from everstep.trainer.config.families.qwen import qwen_expert_keys, qwen_experts

_SIZES: Final = {
    "linear_conv_kernel_dim": 4,
    "linear_key_head_dim": 128,
    "linear_value_head_dim": 128,
    "linear_num_key_heads": 16,
    "linear_num_value_heads": 32,
}
"""The sizes of a gated delta net, which have the same names and defaults in megatron-core."""
_KINDS: Final = ("full_attention", "linear_attention")


def _dense(keys: Keys, ours: Ours) -> Ours:
    interval = keys.take("full_attention_interval", default=4)
    kinds = keys.pop("layer_types", None)
    layers = [
        kinds[n] if n < len(kinds or ()) else _KINDS[(n + 1) % interval != 0]
        for n in range(ours["num_layers"])
    ]
    if unknown := [kind for kind in layers if kind not in _KINDS]:
        raise ModelRefused(
            f"config.json has {unknown[0]!r} in layer_types, but everstep supports only "
            f"{', '.join(_KINDS)}."
        )
    keys.choice("attn_output_gate", True)
    # Multi-token prediction layers are not built, and mamba_ssm_dtype only affects inference.
    keys.take("mtp_num_hidden_layers", "mamba_ssm_dtype", default=None)
    return {
        **{name: keys.take(name, default=usual) for name, usual in _SIZES.items()},
        **partial_rotary(keys, 0.25),
        "experimental_attention_variant": "gated_delta_net",
        "linear_attention_freq": [_KINDS.index(kind) for kind in layers],
        "attention_output_gate": True,
        "layernorm_zero_centered_gamma": True,
        "qk_layernorm": True,
        # megatron-core would use the MLP's activation in the delta nets too.
        "activation": Keys(hidden_act=ours["activation"]).choice("hidden_act", "silu"),
    }


def _sparse(keys: Keys, ours: Ours) -> Ours:
    return qwen_experts(keys, ours) | _dense(keys, ours)


def _all_sparse(keys: Keys, ours: Ours) -> Ours:
    keys.choice("decoder_sparse_step", 1)
    keys.choice("mlp_only_layers", [])
    keys["norm_topk_prob"] = keys.choice("norm_topk_prob", True)
    return _sparse(keys, ours)


def _dense_keys(ours: Ours, theirs: Theirs) -> Theirs:
    return {
        **{name: ours[name] for name in _SIZES},
        **partial_rotary_keys(ours, theirs),
        "layer_types": [_KINDS[is_linear] for is_linear in ours["linear_attention_freq"]],
    }


def _all_sparse_keys(ours: Ours, theirs: Theirs) -> Theirs:
    # transformers always builds a shared expert, and would miss its tensors.
    shared = ours["moe_shared_expert_intermediate_size"] or ours["ffn_hidden_size"]
    experts = expert_keys(ours, "num_experts") | {"shared_expert_intermediate_size": shared}
    return _dense_keys(ours, theirs) | experts


def _packed(ours: Ours, names: tuple[str, ...], heads: int = 1) -> Mapping[str, Packed]:
    """Return the layouts of a delta net's fused parameters.

    The blocks of in_proj are queries, keys, values, gate, beta and alpha.
    """
    sizes = _SIZES | ours
    value_heads = sizes["linear_num_value_heads"]
    keys = sizes["linear_num_key_heads"] * sizes["linear_key_head_dim"]
    values = value_heads * sizes["linear_value_head_dim"]
    rows = (keys, keys, values, values, value_heads, value_heads)
    return {
        "in_proj": Packed([f"in_proj_{name}" for name in names], rows, heads),
        "conv1d": Packed(["conv1d"] * 3, rows[:3]),
    }


QWEN3_5: Final = Family(
    "Qwen3_5ForCausalLM",
    _dense,
    {
        r"self_attention(?=\.(in_proj|conv1d|dt_bias|A_log|out_))": "linear_attn",
        "out_norm": "norm",
        "shared_experts": "shared_expert",
    },
    keys=_dense_keys,
    defaults={"head_dim": 256},
    kept=("mamba_ssm_dtype",),
    packed=lambda ours: _packed(ours, ("qkv", "qkv", "qkv", "z", "b", "a")),
)
QWEN3_5_MOE: Final = replace(
    QWEN3_5,
    architecture="Qwen3_5MoeForCausalLM",
    settings=_all_sparse,
    keys=_all_sparse_keys,
    forced_tokenizer="Qwen3_5Tokenizer",
    # It has no dense MLP.
    defaults={"head_dim": 256, "intermediate_size": 1024},
)
QWEN3_NEXT: Final = replace(
    QWEN3_5,
    architecture="Qwen3NextForCausalLM",
    settings=_sparse,
    keys=lambda ours, theirs: qwen_expert_keys(ours, theirs) | _all_sparse_keys(ours, theirs),
    defaults={"head_dim": 256, "norm_topk_prob": True},
    packed=lambda ours: _packed(
        ours, ("qkvz",) * 4 + ("ba",) * 2, (_SIZES | ours)["linear_num_key_heads"]
    ),
)
