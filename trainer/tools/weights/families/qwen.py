"""Qwen2 and Qwen3, dense and with experts."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from everstep.trainer.tools.weights.families.family import (
    Family,
    Keys,
    Ours,
    Theirs,
    expert_keys,
    experts,
    window_keys,
    windows,
)


def _qwen(keys: Keys, ours: Ours) -> Ours:
    is_on = keys.pop("use_sliding_window", False)
    first = keys.pop("max_window_layers", 28)
    return windows(keys, ours, lambda n: is_on and n >= first)


def _qwen2(keys: Keys, ours: Ours) -> Ours:
    return _qwen(keys, ours) | {"add_qkv_bias": keys.pop("qkv_bias", True)}


def _qwen3(keys: Keys, ours: Ours) -> Ours:
    keys.pop("use_qk_norm", None)  # transformers and vLLM normalize whatever it says.
    return _qwen(keys, ours) | {"qk_layernorm": True}


def _experts(keys: Keys, ours: Ours) -> Ours:
    """Translate the config.json keys of Qwen's experts, and of any shared expert, into fields."""
    keys.choice("use_sliding_window", False)
    step = keys.pop("decoder_sparse_step", 1)
    dense = set(keys.take("mlp_only_layers", default=()))
    found = experts(keys, ours, lambda n: n not in dense and (n + 1) % step == 0)
    if shared := keys.pop("shared_expert_intermediate_size", 0):
        found |= {"moe_shared_expert_intermediate_size": shared, "moe_shared_expert_gate": True}
    return found | {"moe_router_pre_softmax": not keys.pop("norm_topk_prob", False)}


def _mimo(keys: Keys, ours: Ours) -> Ours:
    keys.choice("attention_bias", True)
    # MiMo's multi-token prediction layers are not built.
    keys.pop("num_nextn_predict_layers", None)
    return _qwen2(keys, ours)


def _dense_keys(ours: Ours, _theirs: Theirs) -> Theirs:
    return window_keys(ours) | {
        "use_sliding_window": bool(ours["window_size"]),
        "max_window_layers": [*ours["window_attn_skip_freq"], 1].index(1),
    }


def _expert_keys(ours: Ours, _theirs: Theirs) -> Theirs:
    """Return the config.json keys for Qwen's routed experts, without the shared expert."""
    return expert_keys(ours, "num_experts") | {
        "decoder_sparse_step": 1,
        "mlp_only_layers": [n for n, sparse in enumerate(ours["moe_layer_freq"]) if not sparse],
        "norm_topk_prob": not ours["moe_router_pre_softmax"],
        "use_sliding_window": False,
    }


def _qwen2_moe_keys(ours: Ours, theirs: Theirs) -> Theirs:
    # transformers always builds a shared expert, and would miss its tensors.
    shared = ours["moe_shared_expert_intermediate_size"] or ours["ffn_hidden_size"]
    return _expert_keys(ours, theirs) | {
        "shared_expert_intermediate_size": shared,
        "qkv_bias": bool(ours["add_qkv_bias"]),
    }


QWEN2: Final = Family("Qwen2ForCausalLM", _qwen2, _dense_keys, forced_tokenizer="Qwen2Tokenizer")
QWEN2_MOE: Final = Family(
    "Qwen2MoeForCausalLM",
    lambda keys, ours: _experts(keys, ours) | _qwen2(keys, ours),
    _qwen2_moe_keys,
    {"shared_experts": "shared_expert"},
)
QWEN3: Final = Family("Qwen3ForCausalLM", _qwen3, _dense_keys)
QWEN3_MOE: Final = Family(
    "Qwen3MoeForCausalLM",
    lambda keys, ours: _experts(keys, ours) | _qwen3(keys, ours),
    _expert_keys,
)
MIMO: Final = replace(QWEN2, fields=_mimo, same_as="qwen2")
QWEN3_VL: Final = replace(QWEN3, same_as="qwen3")
QWEN3_VL_MOE: Final = replace(QWEN3_MOE, defaults={"norm_topk_prob": True}, same_as="qwen3_moe")
