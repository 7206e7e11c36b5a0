"""Derives the config.json of a trained model, as the inverse of `trainer.tools.weights.hf_fields`.

Each model family writes its own keys. The result is parsed again, and is accepted only if it
describes the trained model. The code of a family therefore needs no checks for unsupported
features.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from textwrap import shorten
from typing import Any, Final

from everstep.elastic.config.manual import MANUAL
from everstep.trainer.tools.weights.families.family import ACTIVATIONS, Ours, Theirs
from everstep.trainer.tools.weights.families.table import FAMILIES
from everstep.trainer.tools.weights.hf_fields import SIZES, fields_of, text_model

_UNSET = """
    activation_func_clamp_value activation_func_tanh_clamp_scale
    activation_func_tanh_clamp_scale_linear add_qkv_bias apply_residual_connection_post_layernorm
    attention_latent_norm_epsilon attention_output_gate attn_logit_softcapping embedding_multiplier
    enable_mhc_connections experimental_attention_variant ffn_hidden_size final_logit_softcapping
    gated_linear_unit glu_linear_offset heterogeneous_block_specs hybrid_layer_pattern
    hybrid_override_pattern kv_channels layernorm_zero_centered_gamma moe_apply_probs_on_input
    moe_ffn_hidden_size moe_latent_size moe_mlp_glu_interleave_size moe_num_hash_layers
    moe_router_enable_expert_bias moe_router_force_biased moe_router_force_load_balancing
    moe_router_group_scores moe_router_group_topk moe_router_num_groups moe_router_pre_softmax
    moe_router_topk_limited_devices moe_shared_expert_gate moe_shared_expert_glu_interleave_size
    moe_shared_expert_intermediate_size moe_shortcut_connection multi_latent_attention no_rope_freq
    num_moe_experts num_query_groups post_layernorm qk_l2_norm qk_layernorm
    qk_layernorm_across_heads rope_scaling_band rotary_interleaved seq_len_interpolation_factor
    share_embeddings_and_output_weights softmax_scale use_mup wide_residual window_attn_skip_freq
    window_rotary_base window_size
"""
_YARN: Final = {
    "rotary_scaling_factor": 1.0,
    "original_max_position_embeddings": 4096,
    "beta_fast": 32.0,
    "beta_slow": 1.0,
    "mscale": 1.0,
    "mscale_all_dim": 0.0,
}
"""The YaRN defaults, under the field names that multi-latent attention uses. That attention always
rounds the correction range, so it has no field for the rounding."""
_LATENT: Final = {
    **_YARN,
    "rotary_scaling_factor": 40.0,
    "rope_type": "yarn",
    "q_lora_rank": 512,
    "kv_lora_rank": 512,
    "qk_head_dim": 128,
    "qk_pos_emb_head_dim": 64,
    "v_head_dim": 128,
}
_DEFAULTS: Final[Mapping[str, Any]] = {
    **dict.fromkeys((*SIZES, *_UNSET.split())),
    **_LATENT,
    **{f"yarn_{name}": value for name, value in _YARN.items()},
    "yarn_correction_range_round_to_int": True,
    "position_embedding_type": "rope",
    "rope_scaling": False,
    "rope_scaling_factor": 8.0,
    "rotary_base": 10_000,
    "rotary_percent": 1.0,
    "pre_layernorm": True,
    "activation_func": "gelu",
    "add_bias_linear": True,
    "layernorm_epsilon": 1e-5,
    "normalization": "LayerNorm",
    "softmax_type": "vanilla",
    "moe_layer_freq": 1,
    "moe_router_topk": 2,
    "moe_router_score_function": "softmax",
    "moe_router_topk_scaling_factor": 1.0,
}
"""The fields that change the logits of a trained model, with their defaults.

A few are not megatron-core's. Megatron Bridge, `hf_fields` or a migrated checkpoint sets those."""
MODEL_FIELDS: Final = frozenset(_DEFAULTS)
_OF_TRAINING: Final = re.compile("loss|balancing|init_method|dropout|max_sequence_length")
_LLAMA3_BAND: Final = (1.0, 4.0, 8192)
"""The low factor, high factor and original length that megatron-core's rope_scaling hard-codes."""


def hf_config(
    fields: Mapping[str, Any], length: int, source: Mapping[str, Any] | None = None
) -> Theirs:
    """Return the config.json, without token ids and dtype, of a model trained at sequence `length`.

    `fields` uses megatron-core's names, and includes vocab_size and the name of activation_func.
    Missing fields have megatron-core's defaults, and unknown fields are ignored. `source` is the
    config.json from which the model was created. Its family is tried first, and it supplies values
    that training does not depend on, such as a longer max_position_embeddings. Raises ValueError
    if no family matches.
    """
    ours = _resolved(fields)
    before = text_model(source or {})
    own = FAMILIES.get(named := str(before.get("model_type")))
    first = (own.same_as or named) if own else "llama"
    unlike: dict[str, list[str]] = {}
    for kind in dict.fromkeys((first, *(n for n, f in FAMILIES.items() if not f.same_as))):
        # A family fails on a model that lacks its parts, such as experts.
        with suppress(ValueError, TypeError, LookupError, AttributeError, ArithmeticError):
            config = _written(kind, ours, length, before)
            theirs = fields_of(config)
            unlike[kind] = list(_differences(ours, _resolved(theirs), theirs))
            if not unlike[kind]:
                return config
    if not unlike:
        raise ValueError(
            f"No config.json can describe the model (see {MANUAL}/hugging-face.md#model-families)."
        )
    nearest = min(unlike, key=lambda kind: len(unlike[kind]))
    raise ValueError(
        "The model matches no family that --to hf can export (see "
        f"{MANUAL}/hugging-face.md#model-families). The closest is {nearest}, but the model has "
        f"{', and '.join(unlike[nearest])}."
    )


def _resolved(fields: Mapping[str, Any]) -> Ours:
    """Return a model's megatron-core fields in a canonical form, so equal models compare equal.

    All defaults are filled in, and each layer pattern becomes a list with one entry per layer.
    """
    ours = {**_DEFAULTS, **fields}
    if fields.get("multi_latent_attention") and "normalization" not in fields:
        ours["normalization"] = "RMSNorm"
    # q_lora_rank is the only field for which None does not mean the default.
    ours |= {n: v for n, v in _DEFAULTS.items() if ours[n] is None and n != "q_lora_rank"}
    heads = ours["num_attention_heads"]
    layers = range(1, ours["num_layers"] + 1)

    def fill(name: str, value: Any) -> None:
        ours[name] = ours[name] or value

    def pattern(name: str, rule: Any) -> list[int]:
        given = ours[name]
        if isinstance(given, list | tuple):
            return [int(bool(entry)) for entry in given[: len(layers)]]
        return [int(bool(rule(number, given))) for number in layers]

    fill("num_query_groups", heads)
    fill("kv_channels", ours["hidden_size"] // heads)
    fill("ffn_hidden_size", 4 * ours["hidden_size"])
    fill("moe_ffn_hidden_size", ours["ffn_hidden_size"])
    fill("attention_latent_norm_epsilon", ours["layernorm_epsilon"])
    fill("add_qkv_bias", ours["add_bias_linear"])
    fill("softmax_scale", ours["kv_channels"] ** -0.5)
    if re.search("approximate='tanh'|^(fast|openai)_gelu$", ours["activation_func"]):
        ours["activation_func"] = "gelu_tanh"
    if ours["rope_scaling"]:
        fill("rope_scaling_band", _LLAMA3_BAND)
    slides = pattern("window_attn_skip_freq", lambda n, every: not every or n % every)
    has_window = ours["window_size"] and any(slides)
    ours |= {
        "rope_scaling": False,
        "window_size": list(ours["window_size"]) if has_window else None,
        "window_attn_skip_freq": slides if has_window else [0] * len(layers),
        "no_rope_freq": pattern("no_rope_freq", lambda n, every: every and n % every == 0),
        "moe_layer_freq": pattern("moe_layer_freq", lambda n, every: (n - 1) % every == 0),
    }
    if (groups := ours["moe_router_group_topk"]) in (None, ours["moe_router_num_groups"]):
        ours |= {"moe_router_group_topk": None, "moe_router_num_groups": None}
    else:
        fill("moe_router_group_scores", ours["moe_router_topk"] // groups)
    return ours


def _idle(ours: Ours) -> Iterator[str]:
    """Return regular expressions for the megatron-core fields that have no effect on this model."""
    positions = ours["position_embedding_type"]
    is_latent = ours["multi_latent_attention"]
    has_experts = ours["num_moe_experts"]
    idle = {
        "moe_.*": not has_experts,
        "ffn_hidden_size": has_experts and all(ours["moe_layer_freq"]),
        "moe_router_pre_softmax": ours["moe_router_score_function"] != "softmax",
        "moe_router_group_scores": not ours["moe_router_group_topk"],
        "moe_shared_expert_gate": not ours["moe_shared_expert_intermediate_size"],
        "yarn_.*": positions != "yarn",
        "rotary_.*|rope_.*|no_rope_freq|seq_len_.*": positions not in ("rope", "yarn"),
        "rope_scaling_factor": not ours["rope_scaling_band"],
        "|".join((*_LATENT, "attention_latent_norm_epsilon")): not is_latent,
        "kv_channels|num_query_groups|softmax_scale": is_latent,
        # mscale_all_dim scales the softmax even without YaRN.
        "|".join(_YARN): ours["rope_type"] != "yarn" and not ours["mscale_all_dim"],
    }
    return (names for names, is_idle in idle.items() if is_idle)


def _differences(ours: Ours, theirs: Ours, named: Mapping[str, Any]) -> Iterator[str]:
    """Yield each difference between the trained model and the model of a config.json.

    `named` has the fields that the config.json sets explicitly.
    """
    idle = re.compile("|".join(_idle(ours)))
    for name in {**_DEFAULTS, **named}:
        has = ours.get(name)
        wanted = theirs[name]
        if isinstance(has, float) and isinstance(wanted, float):
            is_same = math.isclose(has, wanted)
        else:
            is_same = (_plain(has) or None) == (_plain(wanted) or None)
        if not (is_same or idle.fullmatch(name) or _OF_TRAINING.search(name)):
            yield f"{name} {_shown(has)} instead of {_shown(wanted)}"


def _shown(value: Any) -> str:
    return shorten(str(value), 40, placeholder=" ...")


def _plain(value: Any) -> Any:
    return list(value) if isinstance(value, tuple) else value


def _written(kind: str, ours: Ours, length: int, before: Theirs) -> Theirs:
    """Return the config.json with the model_type `kind` that best describes the trained model."""
    family = FAMILIES[kind]
    rope = _rope(ours)
    names = {name: theirs for theirs, name in ACTIVATIONS.items()}
    positions = before.get("max_position_embeddings")
    if not isinstance(positions, int):
        # Some versions of transformers 4 take the factor of YaRN from this ratio.
        is_yarn = rope["rope_type"] == "yarn"
        positions = int(rope["factor"] * rope["original_max_position_embeddings"]) if is_yarn else 0
    theirs = {
        "architectures": [family.architecture],
        "model_type": kind,
        **{key: ours[name] for name, key in SIZES.items()},
        "num_key_value_heads": ours["num_query_groups"],
        "head_dim": ours["kv_channels"],
        "hidden_act": names.get(ours["activation_func"], "silu"),
        "tie_word_embeddings": bool(ours["share_embeddings_and_output_weights"]),
        "max_position_embeddings": max(positions, length),
        "initializer_range": float(ours.get("init_method_std") or 0.02),
        "attention_dropout": float(ours.get("attention_dropout") or 0.0),
        # transformers 4 reads the first two, and transformers 5 the third.
        "rope_theta": float(ours["rotary_base"]),
        "rope_scaling": rope | {"type": rope["rope_type"]} if len(rope) > 1 else None,
        "rope_parameters": rope | {"rope_theta": float(ours["rotary_base"])},
        **{name: before[name] for name in family.kept if name in before},
    }
    own = family.keys(ours, theirs)
    return theirs | own


def _rope(ours: Ours) -> Theirs:
    """Return the RoPE scaling parameters in the format of config.json."""
    is_latent = ours["multi_latent_attention"]
    if ours["rope_type" if is_latent else "position_embedding_type"] == "yarn":
        yarn = {name: ours[name if is_latent else f"yarn_{name}"] for name in _YARN}
        found: Theirs = {"rope_type": "yarn", "factor": float(yarn["rotary_scaling_factor"])}
        found["original_max_position_embeddings"] = yarn["original_max_position_embeddings"]
        # transformers ignores mscale unless mscale_all_dim is given too.
        scales = ("mscale", "mscale_all_dim") if yarn["mscale_all_dim"] else ()
        found |= {name: float(yarn[name]) for name in ("beta_fast", "beta_slow", *scales)}
        is_rounded = is_latent or ours["yarn_correction_range_round_to_int"]
        return found if is_rounded else found | {"truncate": False}
    if (band := ours["rope_scaling_band"]) and not is_latent:
        return {
            "rope_type": "llama3",
            "factor": float(ours["rope_scaling_factor"]),
            "low_freq_factor": float(band[0]),
            "high_freq_factor": float(band[1]),
            "original_max_position_embeddings": band[2],
        }
    if (factor := ours["seq_len_interpolation_factor"]) and not is_latent:
        return {"rope_type": "linear", "factor": float(factor)}
    return {"rope_type": "default"}
