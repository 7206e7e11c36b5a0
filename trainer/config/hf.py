"""Translates a Hugging Face config.json into the settings of the `model` section.

Each key is removed as it is used. A key that remains is rejected, unless it is known to have no
effect on the model.
"""

from __future__ import annotations

import json
import math
import re
from collections.abc import Mapping
from difflib import get_close_matches
from typing import Any, Final

from everstep.elastic.config.limits import MAX_LAYERS
from everstep.elastic.config.yaml_file import shown
from everstep.ntp.layout.model_metadata import ModelRefused
from everstep.trainer.config.families.family import (
    ACTIVATIONS,
    Keys,
    Ours,
    Theirs,
)
from everstep.trainer.config.families.llama import BEYOND_CHUNK, one_chunk
from everstep.trainer.config.families.table import FAMILIES
from everstep.trainer.config.model import ModelConfig

SIZES: Final = {
    "num_layers": "num_hidden_layers",
    "hidden_size": "hidden_size",
    "num_attention_heads": "num_attention_heads",
    "ffn_hidden_size": "intermediate_size",
    "vocab_size": "vocab_size",
    "layernorm_epsilon": "rms_norm_eps",
}
ROPE_KEYS: Final = ("rope_theta", "rope_scaling", "rope_parameters")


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


def is_known(config: Mapping[str, Any]) -> bool:
    """Return whether everstep has built-in support for the language model of a config.json."""
    return str(text_model(config).get("model_type")) in FAMILIES


def text_tensor(config: Mapping[str, Any], name: str) -> str | None:
    """Return the name that a multimodal checkpoint's tensor has in the language model alone.

    Returns None for a tensor of an image or audio encoder, of its projector, or of a multi-token
    prediction module.
    """
    own = re.sub(r"\blanguage_model\.", "", name)
    is_text = own != name or "text_config" not in config or name.startswith("lm_head.")
    return own if is_text and not re.search(r"\bmtp(_layers)?\.", name) else None


def model_of(config: Mapping[str, Any], length: int = 0) -> ModelConfig:
    """Return the `model` section that a config.json describes. Raises ModelRefused."""
    fields = settings_of(config, None, length)
    own = {name: fields.pop(name) for name in ModelConfig.model_fields if name in fields}
    return ModelConfig(**own, megatron=fields, hf_config=json.dumps(config))


def settings_of(config: Mapping[str, Any], layers: int | None, length: int) -> dict[str, Any]:
    """Return the model settings and megatron-core fields for a config.json, in one dict.

    `layers` overrides the number of layers, and `length` is the sequence length. Raises
    ModelRefused.
    """
    keys = Keys(text_model(config))
    if (kind := str(keys.take("model_type"))) not in FAMILIES:
        raise ModelRefused(_unknown(kind, keys.get("architectures")))
    FAMILIES[kind].prepare(keys)
    ours = {name: keys.take(theirs) for name, theirs in SIZES.items()}
    ours |= {
        "num_layers": _layers(layers, ours["num_layers"]),
        "num_query_groups": keys.take("num_key_value_heads", default=None),
        "kv_channels": keys.take("head_dim", default=None),
        "init_method_std": keys.take("initializer_range", default=0.02),
        "activation": ACTIVATIONS[keys.choice("hidden_act", *ACTIVATIONS)],
        "untie_embeddings_and_output_weights": not keys.pop("tie_word_embeddings", False),
    }
    if dropout := keys.pop("attention_dropout", None):
        ours["attention_dropout"] = dropout
    if kind == "llama4_text" and length > (most := one_chunk(keys)):
        raise ModelRefused(
            f"train.seq_length is {length}, but beyond {most} tokens {BEYOND_CHUNK}. Set it to "
            f"{most} or less."
        )
    ours |= FAMILIES[kind].settings(keys, ours)
    if ours.get("position_embedding_type") == "none":
        keys.take(*ROPE_KEYS, "partial_rotary_factor", default=None)
    else:
        ours |= _rope(keys, "multi_latent_attention" in ours, ours.get("rotary_percent", 1) == 1)
    keys.refuse_rest()
    return ours


def positions_of(config: Mapping[str, Any]) -> int:
    """Return the longest sequence for which megatron-core computes the model of a config.json.

    Returns 0 if the config.json has no max_position_embeddings.
    """
    keys = Keys(text_model(config))
    if not isinstance(positions := keys.get("max_position_embeddings"), int):
        return 0
    is_chunked = keys.get("model_type") == "llama4_text"
    return int(min(positions, one_chunk(keys))) if is_chunked else positions


def too_long(config: Mapping[str, Any], length: int, accepted: float) -> str | None:
    """Return why a later training stage cannot have sequences of `length`, or None if it can.

    The text continues the caller's sentence, and ends with the remedy. Lengths up to `accepted` are
    allowed even if they exceed max_position_embeddings.
    """
    keys = Keys(text_model(config))
    if keys.get("model_type") == "llama4_text" and length > (most := one_chunk(keys)):
        return f"beyond {most} tokens {BEYOND_CHUNK}. Set it to {most} or less."
    positions = keys.get("max_position_embeddings")
    if not isinstance(positions, int) or length <= max(positions, accepted):
        return None
    return (
        f"the model has {positions} positions (max_position_embeddings). Set it to {positions} or "
        "less, or extend the context by giving the stage a rotary_base."
    )


def _unknown(kind: str, architectures: Any) -> str:
    """Return the error message for an unknown model_type.

    The message may suggest another spelling, but never another version of the model.
    """
    by_class = [n for n, f in FAMILIES.items() if [f.architecture] == architectures]
    same_version = [n for n in FAMILIES if re.sub(r"\D", "", n) == re.sub(r"\D", "", kind)]
    meant = by_class or get_close_matches(kind.lower(), same_version, 1, 0.8)
    hint = f" Did you mean {meant[0]}?" if meant else ""
    return (
        f"model_type {shown(kind)} is not supported.{hint} The supported types are "
        f"{', '.join(FAMILIES)} (docs/families.md). Describe the model with model.megatron or "
        "model.provider, or install Megatron Bridge, which everstep uses for other architectures."
    )


def _layers(of_job: int | None, of_config: Any) -> int:
    """Return the number of layers, checked early because families build lists of that length."""
    name, layers = ("model.num_layers", of_job) if of_job else ("num_hidden_layers", of_config)
    if not isinstance(layers, int | float) or not 1 <= layers <= MAX_LAYERS or layers % 1:
        raise ModelRefused(
            f"{name} is {shown(layers)}, but it must be a whole number from 1 to the limit of "
            f"{MAX_LAYERS:,}."
        )
    return int(layers)


def _rope(keys: Keys, is_latent: bool, is_whole: bool) -> Ours:
    rope = Keys(keys.take("rope_scaling", "rope_parameters", default={}))
    ours = {"rotary_base": rope.take("rope_theta", default=keys.pop("rope_theta", 10_000))}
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
