"""Derives the fields of Megatron's TransformerConfig from a checkpoint's manifest."""

from __future__ import annotations

from ast import literal_eval
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final

_SAME_NAME: Final = (
    *("num_layers", "hidden_size", "num_attention_heads", "num_query_groups", "kv_channels"),
    *("num_moe_experts", "moe_ffn_hidden_size", "moe_router_topk", "gated_linear_unit"),
    *("add_bias_linear", "normalization", "layernorm_epsilon", "qk_layernorm", "init_method_std"),
    *("rotary_base", "rotary_percent"),
)
"""The settings of a job file's `model` section that are fields."""
_UNSTORED: Final = {
    **dict.fromkeys(("num_layers", "num_attention_heads", "num_query_groups", "kv_channels"), 1),
    "activation_func": "gelu",
    "gated_linear_unit": False,
    "add_bias_linear": True,
    "qk_layernorm": False,
    "share_embeddings_and_output_weights": False,
    "hidden_dropout": 0.1,
    "attention_dropout": 0.1,
    "moe_router_topk": 2,
}
"""A model that was built by code has only the fields that differ from these."""
_UNSTORED_IF_LATENT: Final = {
    "multi_latent_attention": True,
    "normalization": "RMSNorm",
    "q_lora_rank": 512,
}
_FIELD: Final = "model.megatron."


def is_built_by_code(settings: Mapping[str, Any]) -> bool:
    """Return whether a script or a provider built the model, instead of a job file."""
    return not settings.get("model.num_layers")


def fields_of(settings: Mapping[str, Any], shapes: Mapping[str, tuple[int, ...]]) -> dict[str, Any]:
    """Return the model's fields. `shapes` has its tensors, as Megatron names and shapes them."""
    if is_built_by_code(settings):
        is_latent = any("linear_kv_down_proj" in name for name in shapes)
        fields: dict[str, Any] = _UNSTORED | (_UNSTORED_IF_LATENT if is_latent else {})
    else:
        fields = {name: settings[f"model.{name}"] for name in _SAME_NAME}
        fields["activation_func"] = settings["model.activation"]
        is_untied = settings["model.untie_embeddings_and_output_weights"]
        fields["share_embeddings_and_output_weights"] = not is_untied
        for name in ("hidden_dropout", "attention_dropout"):
            fields[name] = settings.get(f"model.{name}", 0.0)
        # The width of the dense layers in a model with experts is not among the settings.
        dense = (shape[1] for name, shape in shapes.items() if "mlp.linear_fc2.weight" in name)
        fields["ffn_hidden_size"] = next(dense, fields["moe_ffn_hidden_size"])
    for name, text in settings.items():
        if name.startswith(_FIELD):
            fields[name.removeprefix(_FIELD)] = _value(text)
    if "approximate='tanh'" in fields["activation_func"]:
        fields["activation_func"] = "gelu_tanh"
    # Rows beyond the unpadded size had no part in the softmax, whereas all of Megatron's have.
    fields["vocab_size"] = settings.get("model.unpadded_vocab_size") or settings["model.vocab_size"]
    pattern = fields.get("moe_layer_freq")
    if isinstance(pattern, list) and all(pattern) and not is_built_by_code(settings):
        # With a list Megatron would not stack the layers, and nobody passes one for such a model.
        del fields["moe_layer_freq"]
    return fields


def _value(text: str) -> Any:
    with suppress(ValueError, SyntaxError):
        value = literal_eval(text)
        return list(value) if isinstance(value, tuple) else value
    return text
