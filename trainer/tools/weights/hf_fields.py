"""Translates a Hugging Face config.json into megatron-core's fields.

Each key is removed as it is used. A key that remains is rejected, unless it is known to have no
effect on the model.
"""

from __future__ import annotations

import math
import re
from collections.abc import Mapping
from typing import Any, Final

from everstep.elastic.config.limits import MAX_DIMENSION, MAX_EXPERTS, MAX_LAYERS
from everstep.elastic.config.yaml_file import shown
from everstep.trainer.tools.weights.families.family import ACTIVATIONS, Keys, Ours, Theirs
from everstep.trainer.tools.weights.families.table import FAMILIES

SIZES: Final = {
    "num_layers": "num_hidden_layers",
    "hidden_size": "hidden_size",
    "num_attention_heads": "num_attention_heads",
    "ffn_hidden_size": "intermediate_size",
    "vocab_size": "vocab_size",
    "layernorm_epsilon": "rms_norm_eps",
}
_OF_ALL: Final = {
    "normalization": "RMSNorm",
    "gated_linear_unit": True,
    "add_bias_linear": False,
    "qk_layernorm": False,
    "rotary_percent": 1.0,
}
"""The fields that a model has unless its family sets them."""
_USUAL_POSITIONS: Final = 2048
"""The context length that transformers assumes for a Llama whose config.json has none."""
_COUNTS: Final = re.compile(r"num_.*|.*_(size|channels|rank|head_dim|topk|groups)(?<!window_size)")
_NAMES: Final = re.compile(r".*_(type|func|function)|normalization")


def text_model(config: Mapping[str, Any]) -> Theirs:
    """Return the language model's keys of a config.json, with its family's defaults filled in.

    The config.json may belong to a multimodal model.
    """
    if isinstance(inner := config.get("text_config"), dict):
        # Some keys of the text model are only given outside it.
        shared = re.compile("tie_word_embeddings|(bos|eos|pad)_token_id").fullmatch
        outer = {name: value for name, value in config.items() if shared(name)}
        # transformers may save a default of true in one of the two places, and not tie the weights.
        is_untied = outer.get("tie_word_embeddings") is False
        config = outer | inner | ({"tie_word_embeddings": False} if is_untied else {})
    family = FAMILIES.get(str(config.get("model_type")))
    return {**(family.defaults if family else {}), **config}


def family_of(config: Mapping[str, Any]) -> str:
    """Return the model_type of the language model in a config.json."""
    return str(text_model(config).get("model_type"))


def fields_of(config: Mapping[str, Any]) -> Ours:
    """Return the fields of the model in a config.json of a known family. Raises ValueError.

    `max_sequence_length` is the longest sequence for which Megatron computes the same model.
    """
    try:
        return _checked(_translated(Keys(text_model(config))))
    except (TypeError, LookupError, AttributeError, ArithmeticError) as error:
        raise ValueError(f"config.json has a value of the wrong kind ({error}).") from None


def _translated(keys: Keys) -> Ours:
    family = FAMILIES[keys.take("model_type")]
    ours = _OF_ALL | {name: keys.take(theirs) for name, theirs in SIZES.items()}
    # Families build lists with an entry for each layer.
    ours["num_layers"] = _count("num_hidden_layers", ours["num_layers"], MAX_LAYERS)
    heads = _count("num_attention_heads", ours["num_attention_heads"])
    hidden = _count("hidden_size", ours["hidden_size"])
    positions = keys.get("max_position_embeddings")
    ours |= {
        "num_query_groups": keys.take("num_key_value_heads", default=heads),
        "kv_channels": keys.take("head_dim", default=hidden // heads),
        "max_sequence_length": (isinstance(positions, int) and positions) or _USUAL_POSITIONS,
        "init_method_std": float(keys.take("initializer_range", default=0.02)),
        "activation_func": ACTIVATIONS[keys.choice("hidden_act", *ACTIVATIONS)],
        "share_embeddings_and_output_weights": bool(keys.pop("tie_word_embeddings", False)),
    }
    if dropout := keys.pop("attention_dropout", None):
        ours["attention_dropout"] = dropout
    ours |= family.fields(keys, ours)
    ours |= _rope(keys, "multi_latent_attention" in ours, ours["rotary_percent"] == 1)
    keys.refuse_rest()
    return ours


def _checked(ours: Ours) -> Ours:
    """Check the values from which shapes and flags are made."""
    for name, value in ours.items():
        if value is None or _NAMES.fullmatch(name):
            continue
        if _COUNTS.fullmatch(name):
            ours[name] = _count(name, value)
        elif not all(map(_is_number, value if isinstance(value, list) else [value])):
            raise ValueError(f"{name} is {shown(value)}, but it must be a number from 0 up.")
    if ours["num_attention_heads"] % ours["num_query_groups"]:
        raise ValueError(
            f"num_key_value_heads is {ours['num_query_groups']}, but it must divide "
            f"num_attention_heads, which is {ours['num_attention_heads']}."
        )
    if (experts := ours["num_layers"] * ours.get("num_moe_experts", 0)) > MAX_EXPERTS:
        raise ValueError(
            f"The layers have {experts:,} experts, above the limit of {MAX_EXPERTS:,}."
        )
    return ours


def _is_number(value: object) -> bool:
    return isinstance(value, int | float) and 0 <= value < math.inf


def _count(name: str, value: Any, most: int = MAX_DIMENSION) -> int:
    if not _is_number(value) or not 1 <= value <= most or value % 1:
        raise ValueError(
            f"{name} is {shown(value)}, but it must be a whole number from 1 to the limit of "
            f"{most:,}."
        )
    return int(value)


def _rope(keys: Keys, is_latent: bool, is_whole: bool) -> Ours:
    rope = Keys(keys.take("rope_scaling", "rope_parameters", default={}))
    base = rope.take("rope_theta", default=keys.pop("rope_theta", 10_000))
    ours: Ours = {"rotary_base": _count("rope_theta", base, 10**12)}
    for source in (keys, rope):
        source.choice("partial_rotary_factor", 1.0)
    # Multimodal rotary embeddings have three positions, which are equal for a token of text.
    rope.take("mrope_section", "mrope_interleaved", default=None)
    rope["type"] = rope.take("rope_type", "type", default=None)
    # megatron-core's YaRN always rotates whole heads.
    kinds = []
    if is_whole:
        kinds.append("yarn")
    if not is_latent:
        kinds += ["llama3", "linear"]
    kind = rope.choice("type", "default", *kinds)
    original = "original_max_position_embeddings"
    if is_latent:
        ours["rope_type"] = "yarn" if kind == "yarn" else "rope"
        ours["rotary_scaling_factor"] = 1.0
    if kind == "linear":
        ours["seq_len_interpolation_factor"] = rope.take("factor")
    if kind == "llama3":
        ours["rope_scaling_factor"] = rope.take("factor")
        band = ("low_freq_factor", "high_freq_factor", original)
        ours["rope_scaling_band"] = [rope.take(name) for name in band]
    if kind == "yarn":
        usual = {"beta_fast": 32.0, "beta_slow": 1.0, "mscale": 1.0, "mscale_all_dim": 0.0}
        usual[original] = keys.get("max_position_embeddings", ...)
        yarn = {name: rope.take(name, default=value) for name, value in usual.items()}
        yarn["rotary_scaling_factor"] = rope.take("factor")
        if not yarn["mscale_all_dim"]:
            # Some configurations spell out the factor that is computed anyway.
            usual_factor = 0.1 * math.log(yarn["rotary_scaling_factor"]) + 1
            if math.isclose(rope.get("attention_factor") or 0, usual_factor):
                del rope["attention_factor"]
        if is_latent:
            rope.choice("truncate", True)
            ours |= yarn
        else:
            yarn["correction_range_round_to_int"] = rope.choice("truncate", True, False)
            ours |= {f"yarn_{name}": value for name, value in yarn.items()}
            ours["position_embedding_type"] = "yarn"
    rope.refuse_rest()
    return ours
