"""Gemma and Gemma 2, some of whose fields only a script can supply."""

from __future__ import annotations

import math
from typing import Final

from everstep.trainer.tools.weights.families.family import (
    ACTIVATIONS,
    Family,
    Keys,
    Ours,
    Theirs,
    window_keys,
    windows,
)


def _gemma(keys: Keys, ours: Ours) -> Ours:
    activation = keys.choice("hidden_activation", "gelu_pytorch_tanh", "gelu")
    return {
        "activation_func": ACTIVATIONS[activation],
        "layernorm_zero_centered_gamma": True,
        "embedding_multiplier": ours["hidden_size"] ** 0.5,
    }


def _gemma2(keys: Keys, ours: Ours) -> Ours:
    return {
        **_gemma(keys, ours),
        **windows(keys, ours, lambda n: n % 2 == 0),
        "post_layernorm": True,
        "softmax_scale": math.pow(keys.take("query_pre_attn_scalar"), -0.5),
        "attn_logit_softcapping": keys.pop("attn_logit_softcapping", 50.0),
        "final_logit_softcapping": keys.pop("final_logit_softcapping", 30.0),
    }


def _gemma_keys(_ours: Ours, _theirs: Theirs) -> Theirs:
    # In this family, transformers 5 takes gelu for its approximation.
    activation = dict.fromkeys(("hidden_act", "hidden_activation"), "gelu_pytorch_tanh")
    return {**activation, "attention_bias": False}


def _gemma2_keys(ours: Ours, theirs: Theirs) -> Theirs:
    caps = ("attn_logit_softcapping", "final_logit_softcapping")
    window = window_keys(ours)
    return {
        "hidden_activation": theirs["hidden_act"],
        "attention_bias": False,
        **window,
        # transformers makes the mask of a window even if no layer has one.
        "sliding_window": window["sliding_window"] or 4096,
        **{name: float(ours[name]) if ours[name] else None for name in caps},
        "query_pre_attn_scalar": round(ours["softmax_scale"] ** -2),
    }


_TIED: Final = {"tie_word_embeddings": True}
GEMMA: Final = Family("GemmaForCausalLM", _gemma, _gemma_keys, defaults=_TIED)
GEMMA2: Final = Family("Gemma2ForCausalLM", _gemma2, _gemma2_keys, defaults=_TIED)
