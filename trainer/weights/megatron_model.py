"""Which Hugging Face model a checkpoint of Megatron's holds, by the settings that it has saved.

These are its arguments and, from 0.21 on, its run_config.yaml. The latter wins, as it also has what
a script sets in code. Names are those of TransformerConfig and GPTModel.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Final

import yaml

from everstep.elastic.config.limits import read_limited
from everstep.ntp.layout.description import ModelRefused
from everstep.trainer.weights.megatron_checkpoints import COMMON_ENTRY, COMMON_FILE, METADATA
from everstep.trainer.weights.torch_records import read_records, read_saved

KNOWN: Final = "Llama, Mistral, Mixtral, Qwen2, Qwen3 and Qwen3-MoE"
NEEDED: Final = {
    "normalization": ("RMSNorm", "--normalization RMSNorm"),
    "swiglu": (True, "--swiglu"),
    "position_embedding_type": ("rope", "--position-embedding-type rope"),
}
"""What all of them have, and its flag."""
USUAL: Final = {
    "rotary_percent": 1.0,
    "softmax_type": "vanilla",
    "moe_router_score_function": "softmax",
    "moe_router_topk_scaling_factor": 1.0,
}
"""Settings that must have these values, if they have any."""
_LACKED = """
    activation_func_clamp_value activation_func_tanh_clamp_scale
    activation_func_tanh_clamp_scale_linear apply_layernorm_1p
    apply_residual_connection_post_layernorm attention_output_gate attn_logit_softcapping
    enable_mhc_connections experimental_attention_variant final_logit_softcapping glu_linear_offset
    heterogeneous_block_specs heterogeneous_layers_config_path hybrid_layer_pattern
    hybrid_override_pattern is_hybrid_model layernorm_zero_centered_gamma moe_apply_probs_on_input
    moe_latent_size moe_mlp_glu_interleave_size moe_num_hash_layers moe_router_enable_expert_bias
    moe_router_force_load_balancing moe_router_group_topk moe_router_topk_limited_devices
    moe_shared_expert_intermediate_size moe_shortcut_connection mtp_num_layers
    multi_latent_attention no_rope_freq qk_l2_norm rotary_interleaved softmax_scale spec
    transformer_layer_spec use_mup wide_residual window_attn_skip_freq yaml_cfg
"""
LACKED: Final = tuple(_LACKED.split())
"""Settings that change what a model computes, mostly without changing a tensor's shape."""
LLAMA3_BAND: Final = {
    "low_freq_factor": 1.0,
    "high_freq_factor": 4.0,
    "original_max_position_embeddings": 8192,
}
"""What Megatron's --use-rope-scaling has built in."""
DEFAULT_ROPE_FACTOR: Final = 8.0
CLASSES: Final = {
    "llama": "Llama",
    "mistral": "Mistral",
    "mixtral": "Mixtral",
    "qwen2": "Qwen2",
    "qwen3": "Qwen3",
    "qwen3_moe": "Qwen3Moe",
}


def saved_settings(folder: Path) -> dict[str, Any]:
    """The settings of the model in the folder of an iteration. Raises ModelRefused or OSError."""
    settings, of_run = _of_arguments(folder), _of_run_config(folder / "run_config.yaml")
    factor = settings.get("rope_scaling_factor", DEFAULT_ROPE_FACTOR)
    if not of_run and settings.get("rope_scaling") and factor != DEFAULT_ROPE_FACTOR:
        settings["rope_scaling_factor"] = DEFAULT_ROPE_FACTOR
        print(
            f"WARNING: this Megatron's pretrain_gpt.py ignores --rope-scaling-factor {factor:g}, "
            f"so config.json has {DEFAULT_ROPE_FACTOR:g}; edit it if your script does use the flag",
            file=sys.stderr,
        )
    settings |= of_run
    if not settings.get("num_layers"):
        raise ModelRefused(
            f"{folder} has neither Megatron's arguments nor a run_config.yaml that describe its "
            "model; describe it in a job file, with checkpoint.initial: megatron:FOLDER"
        )
    return settings


def hf_config_of(settings: Mapping[str, Any], vocabulary: int) -> dict[str, Any]:
    """The config.json of a model with an embedding of so many rows. Raises ModelRefused."""
    family = _family(settings)
    if unlike := list(_unlike(settings, family)):
        raise ModelRefused(
            f"the model is none of {KNOWN}: {'; '.join(unlike)}. Megatron Bridge converts further "
            "architectures"
        )
    hidden, heads = settings["hidden_size"], settings["num_attention_heads"]
    config = {
        "model_type": family,
        "architectures": [f"{CLASSES[family]}ForCausalLM"],
        "num_hidden_layers": settings["num_layers"],
        "hidden_size": hidden,
        "num_attention_heads": heads,
        "num_key_value_heads": settings.get("num_query_groups") or heads,
        "head_dim": settings.get("kv_channels") or hidden // heads,
        "intermediate_size": settings["ffn_hidden_size"],
        "hidden_act": "silu",
        "vocab_size": vocabulary,
        "rms_norm_eps": settings["layernorm_epsilon"],
        "rope_theta": settings["rotary_base"],
        "max_position_embeddings": settings.get("max_position_embeddings")
        or settings["seq_length"],
        "tie_word_embeddings": bool(settings["share_embeddings_and_output_weights"]),
        "bos_token_id": None,
        "eos_token_id": None,
    }
    if settings.get("rope_scaling"):
        factor = settings.get("rope_scaling_factor", DEFAULT_ROPE_FACTOR)
        config["rope_scaling"] = {"rope_type": "llama3", "factor": factor, **LLAMA3_BAND}
    elif factor := settings.get("seq_len_interpolation_factor"):
        config["rope_scaling"] = {"rope_type": "linear", "factor": float(factor)}
    if family == "llama":
        config["attention_bias"] = config["mlp_bias"] = bool(settings.get("add_bias_linear"))
    if family in ("mistral", "mixtral"):
        window = settings.get("window_size")
        config["sliding_window"] = window[0] + 1 if window else None
    if experts := settings.get("num_moe_experts"):
        width = settings.get("moe_ffn_hidden_size") or settings["ffn_hidden_size"]
        config["num_experts_per_tok"] = settings["moe_router_topk"]
        if family == "mixtral":
            config |= {"num_local_experts": experts, "intermediate_size": width}
        else:
            config |= {
                "num_experts": experts,
                "moe_intermediate_size": width,
                "norm_topk_prob": not settings.get("moe_router_pre_softmax"),
                "mlp_only_layers": _dense_layers(settings),
            }
    return config


def _family(settings: Mapping[str, Any]) -> str:
    if settings.get("num_moe_experts"):
        return "qwen3_moe" if settings.get("qk_layernorm") else "mixtral"
    if settings.get("qk_layernorm"):
        return "qwen3"
    if settings.get("add_qkv_bias") and not settings.get("add_bias_linear"):
        return "qwen2"
    return "mistral" if settings.get("window_size") else "llama"


def _unlike(settings: Mapping[str, Any], family: str) -> Iterator[str]:
    """What the model has that the nearest family lacks, and the other way round."""
    yield from (f"it lacks {flag}" for name, (v, flag) in NEEDED.items() if settings.get(name) != v)
    has = [name for name in LACKED if settings.get(name)]
    has += [name for name, value in USUAL.items() if settings.get(name) not in (None, value)]
    of_families = {
        "add_bias_linear": ("llama",),
        "add_qkv_bias": ("llama", "qwen2"),
        "window_size": ("mistral", "mixtral"),
    }
    has += [
        name for name, known in of_families.items() if settings.get(name) and family not in known
    ]
    if settings.get("rope_scaling") and settings.get("seq_len_interpolation_factor"):
        has.append("seq_len_interpolation_factor")
    if settings.get("num_moe_experts"):
        # These two route in their own way.
        balance = str(settings.get("moe_router_load_balancing_type"))
        has += ["moe_router_load_balancing_type"] * ("sinkhorn" in balance or "quantile" in balance)
    if family == "mixtral":
        has += ["moe_router_pre_softmax"] * bool(settings.get("moe_router_pre_softmax"))
        has += ["moe_layer_freq"] * bool(_dense_layers(settings))
    yield from (f"it has {name} {settings[name]}" for name in has)


def _dense_layers(settings: Mapping[str, Any]) -> list[int]:
    pattern, layers = settings.get("moe_layer_freq", 1), range(settings["num_layers"])
    return [n for n in layers if (n % pattern if isinstance(pattern, int) else not pattern[n])]


def _of_arguments(folder: Path) -> dict[str, Any]:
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
    return args | {
        "num_moe_experts": args.get("num_experts"),
        "num_query_groups": args.get("group_query_attention") and args.get("num_query_groups"),
        "layernorm_epsilon": args.get("layernorm_epsilon") or args.get("norm_epsilon"),
        "share_embeddings_and_output_weights": not args.get("untie_embeddings_and_output_weights"),
        "rope_scaling": args.get("use_rope_scaling"),
        "seq_len_interpolation_factor": args.get("rotary_seq_len_interpolation_factor"),
    }


def read_run_config(path: Path) -> dict[str, Any]:
    """A checkpoint's run_config.yaml; empty if it has none. Raises ModelRefused or OSError."""
    if not path.exists():
        return {}
    try:
        found = yaml.safe_load(read_limited(path))
    except yaml.YAMLError as error:
        raise ModelRefused(f"{path} cannot be read: {error}") from None
    return found if isinstance(found, dict) else {}


def _of_run_config(path: Path) -> dict[str, Any]:
    # It has no model if the script gives pretrain a function that builds one.
    if not isinstance(model := read_run_config(path).get("model"), dict):
        return {}
    settings: dict[str, Any] = (model.get("transformer") or {}) | model
    is_silu = "silu" in str(settings.get("activation_func"))
    return settings | {"swiglu": is_silu and bool(settings.get("gated_linear_unit"))}
