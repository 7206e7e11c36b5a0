"""Gemma, Gemma 2 and the text model of Gemma 3."""

from __future__ import annotations

import math
from typing import Final

from everstep.trainer.config.families.family import (
    ACTIVATIONS,
    Family,
    Keys,
    Ours,
    Theirs,
    windows,
)
from everstep.trainer.config.families.two_ropes import (
    USUAL_WINDOW,
    sized_window_keys,
    two_rope_keys,
    window_base,
)

_LOCAL_BASE: Final = 10_000


def _gemma(keys: Keys, ours: Ours) -> Ours:
    return {
        "activation": ACTIVATIONS[keys.choice("hidden_activation", "gelu_pytorch_tanh", "gelu")],
        "layernorm_zero_centered_gamma": True,
        "embedding_multiplier": ours["hidden_size"] ** 0.5,
    }


def _with_post_norms(keys: Keys, ours: Ours) -> Ours:
    scale = math.pow(keys.take("query_pre_attn_scalar"), -0.5)
    return _gemma(keys, ours) | {"post_layernorm": True, "softmax_scale": scale}


def _gemma2(keys: Keys, ours: Ours) -> Ours:
    return {
        **_with_post_norms(keys, ours),
        **windows(keys, ours, lambda n: n % 2 == 0),
        "attn_logit_softcapping": keys.pop("attn_logit_softcapping", 50.0),
        "final_logit_softcapping": keys.pop("final_logit_softcapping", 30.0),
    }


def _gemma3(keys: Keys, ours: Ours) -> Ours:
    # transformers ignores this cap in Gemma 3 and vLLM applies it, so it has no single meaning.
    keys.choice("attn_logit_softcapping", None)
    every = keys.take("sliding_window_pattern", default=6)
    base = window_base(keys, keys.take("rope_local_base_freq", default=_LOCAL_BASE))
    if found := windows(keys, ours, lambda n: (n + 1) % every != 0):
        found["window_rotary_base"] = base
    return {
        **_with_post_norms(keys, ours),
        **found,
        "qk_layernorm": True,
        "final_logit_softcapping": keys.pop("final_logit_softcapping", None),
    }


def _gemma_keys(_ours: Ours, _theirs: Theirs) -> Theirs:
    # In this family, transformers 5 takes gelu for its approximation.
    activation = dict.fromkeys(("hidden_act", "hidden_activation"), "gelu_pytorch_tanh")
    return {**activation, "attention_bias": False}


def _gemma2_keys(ours: Ours, theirs: Theirs) -> Theirs:
    caps = ("attn_logit_softcapping", "final_logit_softcapping")
    return {
        "hidden_activation": theirs["hidden_act"],
        "attention_bias": False,
        **sized_window_keys(ours),
        **{name: float(ours[name]) if ours[name] else None for name in caps},
        "query_pre_attn_scalar": round(ours["softmax_scale"] ** -2),
    }


def _gemma3_keys(ours: Ours, theirs: Theirs) -> Theirs:
    base = ours["window_rotary_base"] or _LOCAL_BASE
    return {
        **_gemma2_keys(ours, theirs),
        **two_rope_keys(ours, theirs, base),
        "attn_logit_softcapping": None,
        "rope_local_base_freq": float(base),
        # Older readers use this key instead of layer_types.
        "sliding_window_pattern": [*ours["window_attn_skip_freq"], 0].index(0) + 1,
    }


_TIED: Final = {"tie_word_embeddings": True}
_NAMES: Final = {"pre_mlp_layernorm": "pre_feedforward_layernorm"}
GEMMA: Final = Family("GemmaForCausalLM", _gemma, keys=_gemma_keys, defaults=_TIED)
GEMMA2: Final = Family("Gemma2ForCausalLM", _gemma2, _NAMES, keys=_gemma2_keys, defaults=_TIED)
GEMMA3: Final = Family(
    "Gemma3ForCausalLM",
    _gemma3,
    _NAMES,
    keys=_gemma3_keys,
    # The text_config of a multimodal Gemma 3 leaves out every key that has its default.
    defaults={
        **_TIED,
        "num_hidden_layers": 26,
        "hidden_size": 2304,
        "intermediate_size": 9216,
        "num_attention_heads": 8,
        "num_key_value_heads": 4,
        "head_dim": 256,
        "query_pre_attn_scalar": 256,
        "vocab_size": 262_208,
        "max_position_embeddings": 131_072,
        "rms_norm_eps": 1e-6,
        "rope_theta": 1_000_000,
        "sliding_window": USUAL_WINDOW,
    },
)
