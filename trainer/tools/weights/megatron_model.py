"""Derives the Hugging Face configuration of a Megatron checkpoint from its saved settings.

The settings are the checkpoint's arguments and, from megatron-core 0.21 on, its run_config.yaml.
That file takes precedence, because it also has the values that a script sets in code. Settings have
the names of TransformerConfig and GPTModel.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

import yaml

from everstep.elastic.checkpoint.megatron_tracker import METADATA, RUN_CONFIG
from everstep.elastic.config.limits import read_limited
from everstep.elastic.config.manual import MANUAL
from everstep.trainer.model.megatron_checkpoints import COMMON_ENTRY, COMMON_FILE
from everstep.trainer.model.torch_records import read_records, read_saved
from everstep.trainer.tools.weights.hf_config import hf_config

DEFAULT_ROPE_FACTOR: Final = 8.0
_OWN_LAYERS: Final = (
    "spec",
    "transformer_layer_spec",
    "heterogeneous_layers_config_path",
    "yaml_cfg",
)
"""The Megatron settings that point to layer definitions outside the checkpoint."""
_USUAL_SPEC: Final = re.compile(
    r"megatron\.[\w.]*\.(default|transformer_engine|local)_layer_spec|get_gpt_decoder_block_spec"
)
_ACTIVATIONS: Final = {
    "swiglu": "silu",
    "squared_relu": "squared_relu",
    "quick_geglu": "quick_gelu",
}
"""Megatron-LM's flags for an activation function."""


def saved_settings(folder: Path) -> dict[str, Any]:
    """Read the model settings of a Megatron checkpoint. Raises ValueError or OSError."""
    settings = saved_arguments(folder)
    of_run = _of_run_config(folder)
    factor = settings.get("rope_scaling_factor", DEFAULT_ROPE_FACTOR)
    if not of_run and settings.get("rope_scaling") and factor != DEFAULT_ROPE_FACTOR:
        settings["rope_scaling_factor"] = DEFAULT_ROPE_FACTOR
        print(
            "WARNING: pretrain_gpt.py of this Megatron version ignores --rope-scaling-factor "
            f"{factor:g}, so config.json has {DEFAULT_ROPE_FACTOR:g}. Edit config.json if your "
            "script does use the flag.",
            file=sys.stderr,
        )
    settings |= of_run
    if not settings.get("num_layers"):
        raise ValueError(
            f"{folder} has neither Megatron's arguments nor a run_config.yaml that describes its "
            "model. Give a checkpoint that Megatron-LM or Megatron Bridge saved."
        )
    return settings


def hf_config_of(settings: Mapping[str, Any], vocabulary: int) -> dict[str, Any]:
    """Return the config.json of a model with `vocabulary` embedding rows. Raises ValueError."""
    own = [n for n in _OWN_LAYERS if settings.get(n) and not _USUAL_SPEC.search(str(settings[n]))]
    balance = str(settings.get("moe_router_load_balancing_type"))
    if settings.get("num_moe_experts") and re.search("sinkhorn|quantile", balance):
        own.append("moe_router_load_balancing_type")
    # Llama 4 normalizes only in layers with rotary positions, and Megatron in all.
    if settings.get("qk_l2_norm") and settings.get("no_rope_freq"):
        own.append("qk_l2_norm")
    if own:
        listed = ", and ".join(f"{name} {settings[name]}" for name in own)
        raise ValueError(
            "The model matches no family that --to hf can export (see "
            f"{MANUAL}/hugging-face.md#model-families), because it has {listed}."
        )
    length = settings.get("max_position_embeddings") or settings["seq_length"]
    return hf_config({**settings, "vocab_size": vocabulary}, length)


def saved_arguments(folder: Path) -> dict[str, Any]:
    """Read a checkpoint's arguments and the settings that follow. Raises ValueError or OSError."""
    if (path := folder / COMMON_FILE).exists():
        common = read_saved(path.read_bytes(), path)
    else:
        places = read_records(folder / METADATA).storage_data.items()
        if (place := next((p for index, p in places if index.fqn == COMMON_ENTRY), None)) is None:
            return {}
        with (path := folder / place.relative_path).open("rb") as file:
            file.seek(place.offset)
            (common,) = read_saved(file.read(place.length), path)
    if not isinstance(common, dict) or "args" not in common:
        return {}
    args: dict[str, Any] = dict(vars(common["args"]))
    yarn = ("rotary_scaling_factor", "mscale", "mscale_all_dim")
    return args | {
        **{f"yarn_{name}": args.get(name) for name in yarn},
        "activation_func": next((f for flag, f in _ACTIVATIONS.items() if args.get(flag)), "gelu"),
        "gated_linear_unit": any(map(args.get, ("swiglu", "quick_geglu", "gated_linear_unit"))),
        "layernorm_zero_centered_gamma": any(
            map(args.get, ("layernorm_zero_centered_gamma", "apply_layernorm_1p"))
        ),
        "num_moe_experts": args.get("num_experts"),
        "num_query_groups": args.get("group_query_attention") and args.get("num_query_groups"),
        "layernorm_epsilon": args.get("layernorm_epsilon") or args.get("norm_epsilon"),
        "share_embeddings_and_output_weights": not args.get("untie_embeddings_and_output_weights"),
        "rope_scaling": args.get("use_rope_scaling"),
        "seq_len_interpolation_factor": args.get("rotary_seq_len_interpolation_factor"),
    }


def read_run_config(folder: Path) -> dict[str, Any]:
    """Read a checkpoint's run_config.yaml, or return {} if absent. Raises ValueError."""
    if not (path := folder / RUN_CONFIG).exists():
        return {}
    try:
        found = yaml.safe_load(read_limited(path))
    except yaml.YAMLError as error:
        raise ValueError(f"{path} cannot be read: {error}") from None
    return found if isinstance(found, dict) else {}


def saved_by_bridge(folder: Path) -> bool:
    """Return whether Megatron Bridge saved this checkpoint. Raises ValueError or OSError."""
    return str(read_run_config(folder).get("_target_")).startswith("megatron.bridge.")


def _of_run_config(folder: Path) -> dict[str, Any]:
    # The file has no model section if the script passes pretrain a function that builds the model.
    if not isinstance(model := read_run_config(folder).get("model"), dict):
        return {}
    settings: dict[str, Any] = (model.get("transformer") or {}) | model
    # A function is stored as its dotted name, which is the _target_ of a mapping.
    function = settings.get("activation_func") or "gelu"
    name = function.get("_target_") if isinstance(function, dict) else function
    is_tanh = isinstance(function, dict) and function.get("approximate") == "tanh"
    return settings | {"activation_func": "gelu_tanh" if is_tanh else str(name).rpartition(".")[2]}
