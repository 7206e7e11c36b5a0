"""Llama, Llama 4, Mistral, Mixtral and SmolLM3."""

from __future__ import annotations

import math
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


def _llama(keys: Keys, _ours: Ours) -> Ours:
    has_biases = keys.pop("attention_bias", False)
    keys.setdefault("mlp_bias", False)
    return {"add_bias_linear": keys.choice("mlp_bias", has_biases)}


def _mistral(keys: Keys, ours: Ours) -> Ours:
    return windows(keys, ours, lambda _: True)


def _one_chunk(keys: Keys) -> float:
    """Return the longest sequence unaffected by Llama 4's chunked attention and temperature."""
    most: float = keys.pop("attention_chunk_size", 8192) or math.inf
    floor = keys.pop("floor_scale", 8192)
    if keys.pop("attn_temperature_tuning", True):
        most = min(most, floor - 1)
    keys.take("attn_scale", "layer_types", default=None)
    return most


def _llama4(keys: Keys, ours: Ours) -> Ours:
    layers = range(ours["num_layers"])
    step = keys.pop("interleave_moe_layer_step", 1)
    sparse = set(keys.take("moe_layers", default=layers[step - 1 :: step]))
    interval = keys.pop("no_rope_layer_interval", 4)
    rotates = keys.pop("no_rope_layers", None) or [(n + 1) % interval for n in layers]
    keys["num_experts_per_tok"] = keys.choice("num_experts_per_tok", 1)
    return experts(keys, ours, lambda n: n in sparse) | {
        "max_sequence_length": int(min(ours["max_sequence_length"], _one_chunk(keys))),
        "ffn_hidden_size": keys.take("intermediate_size_mlp"),
        "moe_shared_expert_intermediate_size": ours["ffn_hidden_size"],
        "moe_router_score_function": "sigmoid",
        "moe_apply_probs_on_input": True,
        "rotary_interleaved": True,
        "qk_l2_norm": keys.pop("use_qk_norm", True),
        "no_rope_freq": [int(not rotates[n % len(rotates)]) for n in layers],
    }


def _smollm3(keys: Keys, ours: Ours) -> Ours:
    layers = range(ours["num_layers"])
    every = keys.take("no_rope_layer_interval", default=4)
    given = keys.take("no_rope_layers", default=())
    skips = [int(not (given[n] if n < len(given) else (n + 1) % every)) for n in layers]
    slides = keys.pop("use_sliding_window", False)
    keys.pop("max_window_layers", None)  # No reader of this family uses it.
    return {
        **_llama(keys, ours),
        **windows(keys, ours, lambda n: bool(slides and skips[n])),
        "no_rope_freq": skips,
    }


def _llama_keys(ours: Ours, _theirs: Theirs) -> Theirs:
    return dict.fromkeys(("attention_bias", "mlp_bias"), bool(ours["add_bias_linear"]))


def _mistral_keys(ours: Ours, _theirs: Theirs) -> Theirs:
    found = window_keys(ours)
    # With layer_types, transformers loads a Mistral as a Ministral.
    if len(set(found["layer_types"])) == 1:
        del found["layer_types"]
    return found


def _mixtral_keys(ours: Ours, _theirs: Theirs) -> Theirs:
    window = {"sliding_window": window_keys(ours)["sliding_window"]}
    return expert_keys(ours, "num_local_experts", "intermediate_size") | window


def _llama4_keys(ours: Ours, theirs: Theirs) -> Theirs:
    sparse = [n for n, is_sparse in enumerate(ours["moe_layer_freq"]) if is_sparse]
    # A model that was not imported has no chunked attention and no temperature.
    theirs.setdefault("attention_chunk_size", theirs["max_position_embeddings"])
    theirs.setdefault("attn_temperature_tuning", False)
    return expert_keys(ours, "num_local_experts", "intermediate_size") | {
        "intermediate_size_mlp": ours["ffn_hidden_size"],
        "moe_layers": sparse,
        # vLLM reads this key instead of moe_layers.
        "interleave_moe_layer_step": [*sparse, ours["num_layers"]][0] + 1,
        "no_rope_layers": [1 - skips for skips in ours["no_rope_freq"]],
        "use_qk_norm": bool(ours["qk_l2_norm"]),
    }


def _smollm3_keys(ours: Ours, theirs: Theirs) -> Theirs:
    return {
        **_llama_keys(ours, theirs),
        **window_keys(ours),
        "use_sliding_window": bool(ours["window_size"]),
        "no_rope_layers": [1 - skips for skips in ours["no_rope_freq"]],
        # transformers fails to build a model whose vocabulary lacks its default, 128004.
        "pad_token_id": None,
    }


LLAMA: Final = Family("LlamaForCausalLM", _llama, _llama_keys)
LLAMA4: Final = Family(
    "Llama4ForCausalLM",
    _llama4,
    _llama4_keys,
    {"mlp": "feed_forward", "gate": "router", "shared_experts": "shared_expert"},
    defaults={"attention_chunk_size": 8192, "attn_temperature_tuning": True},
    kept=("attention_chunk_size", "attn_temperature_tuning", "attn_scale", "floor_scale"),
    stacks_experts=True,
)
MISTRAL: Final = Family("MistralForCausalLM", _mistral, _mistral_keys)
MIXTRAL: Final = Family(
    "MixtralForCausalLM",
    lambda keys, ours: experts(keys, ours) | _mistral(keys, ours),
    _mixtral_keys,
    {"mlp": "block_sparse_moe", "gate_proj": "w1", "down_proj": "w2", "up_proj": "w3"},
)
SMOLLM3: Final = Family(
    "SmolLM3ForCausalLM",
    _smollm3,
    _smollm3_keys,
    defaults={"tie_word_embeddings": True, "num_key_value_heads": 4, "rope_theta": 2_000_000},
)
