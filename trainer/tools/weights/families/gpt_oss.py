"""gpt-oss: experts with biases, attention sinks and sliding windows."""

from __future__ import annotations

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


def _gpt_oss(keys: Keys, ours: Ours) -> Ours:
    keys.choice("swiglu_alpha", 1.702)
    return {
        **experts(keys, ours),
        **windows(keys, ours, lambda n: n % 2 == 0),
        "add_bias_linear": keys.choice("attention_bias", True),
        "activation_func": "quick_gelu",
        "softmax_type": "learnable",
        "glu_linear_offset": 1.0,
        "activation_func_clamp_value": keys.pop("swiglu_limit", 7.0),
    }


def _gpt_oss_keys(ours: Ours, _theirs: Theirs) -> Theirs:
    window = window_keys(ours)
    return {
        **expert_keys(ours, "num_local_experts", "intermediate_size"),
        **window,
        # transformers makes the mask of a window even if no layer has one.
        "sliding_window": window["sliding_window"] or 128,
        "attention_bias": True,
        # transformers 4 has this limit built in.
        "swiglu_limit": float(ours["activation_func_clamp_value"] or 7.0),
    }


GPT_OSS: Final = Family(
    "GptOssForCausalLM",
    _gpt_oss,
    _gpt_oss_keys,
    {"gate": "router"},
    stacks_experts=True,
    interleaves_gates=True,
)
