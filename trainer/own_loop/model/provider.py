"""Builds megatron-core's configuration and layer spec from settings or from a provider function.

This module rejects options that would be ignored, or that would make the result depend on the
parallel layout.

A provider builds its layer spec from megatron-core's local layers. To support Transformer Engine
too, it returns a function that builds the spec from the configuration's `transformer_impl`. Its
dropout defaults to TransformerConfig's 0.1, and not to the job file's 0.
"""

from __future__ import annotations

import math
import re
import sys
from collections.abc import Callable, Iterator, Mapping
from dataclasses import MISSING, fields
from functools import partial
from pathlib import Path
from pkgutil import resolve_name
from typing import Any, Final

import torch.nn.functional as functional

from everstep.elastic.config.yaml_file import closest
from everstep.ntp.layout.model_metadata import ModelRefused
from everstep.ntp.uneven.model.definition import GPT_OPTIONS, OWN_OPTIONS, YARN_OPTIONS, Definition
from everstep.ntp.uneven.model.megatron_cpu import prepare
from everstep.ntp.uneven.model.rotary import SAME_BASE
from everstep.trainer.config.model import is_for_speed
from everstep.trainer.own_loop.model.request import Request
from everstep.trainer.own_loop.script.megatron_form import is_usual_spec
from everstep.trainer.own_loop.script.running import recipe_of
from everstep.trainer.script.tracebacks import users_traceback

_OURS: Final = re.compile(
    r"moe_(layer_freq|ffn_hidden_size|aux_loss_coeff|z_loss_coeff|apply_probs_on_input"
    r"|shared_expert_(intermediate_size|gate)|router_(load_balancing_type|topk|num_groups|group_topk"
    r"|pre_softmax|topk_scaling_factor|score_function|enable_expert_bias|bias_update_rate))"
    r"|mtp_(num_layers|loss_scaling_factor|normalize_loss_by_main_tokens)"
)
"""The MoE and MTP configuration fields that everstep's own modules implement."""
_DERIVED_FROM: Final = re.compile(
    r"num_(attention_heads|moe_experts)|(ffn_)?hidden_size|.*init_method.*|no_rope_freq"
    r"|multi_latent_attention"
)
_FIXED = "that option is tied to process groups that a failure may destroy"
_UNKNOWN = "everstep's loop does not support that"
_ALLOWED: Final[Mapping[str, tuple[tuple[Any, ...], str]]] = {
    "tp_comm_overlap": ((False,), _FIXED),
    "cuda_graph_impl": (("none",), _FIXED),
    "fp8_param": ((False,), "parameters are views of one buffer"),
    "fp32_residual_connection": ((False,), "all activations have train.dtype"),
    "defer_embedding_wgrad_compute": ((False,), _UNKNOWN),
    "delay_wgrad_compute": ((False,), _UNKNOWN),
    "context_parallel_size": ((1,), "context parallelism is configured with parallel.context"),
    "qk_clip": ((False,), _UNKNOWN),
    "freeze_base_model_for_mtp": ((False,), "all weights are trained"),
    "use_mup": ((False,), _UNKNOWN),
    "activation_func_tanh_clamp_scale": ((None,), _UNKNOWN),
    "position_embedding_type": (("rope", "yarn", "learned_absolute", "none"), _UNKNOWN),
    "moe_router_score_function": (("softmax", "sigmoid"), _UNKNOWN),
    "moe_router_load_balancing_type": (
        ("aux_loss", "seq_aux_loss", "global_aux_loss", "none"),
        "a token's experts would depend on the microbatch",
    ),
}


def definition_of(request: Request) -> Definition:
    """Return megatron-core's configuration and layer spec for a model's settings (`Request`).

    Raises ModelRefused, and any error that megatron-core raises for the configuration.
    """
    prepare()
    options = dict(request.options)
    if "activation_func" in options:
        options["activation_func"] = _activation(options["activation_func"])
    model = _provided(request) if request.provider else Definition(_configured(options))
    defaults = {**GPT_OPTIONS, **OWN_OPTIONS, "max_sequence_length": request.positions}
    known = vars(model.config)
    if (known | options).get("position_embedding_type") == "yarn":
        defaults |= YARN_OPTIONS
    for name in sorted(options.keys() - known.keys() - defaults.keys()):
        meant = closest(name, [*known, *defaults])
        raise ModelRefused(
            f"model.megatron.{name}: {type(model.config).__name__} has no such field. "
            + (f"Did you mean {meant}?" if meant else "See docs/own-loop/models.md.")
        )
    for name in sorted(filter(_DERIVED_FROM.fullmatch, options)):
        raise ModelRefused(
            f"model.megatron.{name}: Other fields are derived from this one when the configuration "
            f"is created, so it cannot be overridden. Set it in {request.provider}."
        )
    if (known.get("vocab_size") or 0) > options["vocab_size"]:
        raise ModelRefused(
            f"model.vocab_size: It is {options['vocab_size']}, but {request.provider} has "
            f"{known['vocab_size']}. Set it to {known['vocab_size']}."
        )
    defaults["hybrid_layer_pattern"] = known.get("hybrid_override_pattern")
    model = model.changed({n: v for n, v in defaults.items() if known.get(n) is None} | options)
    if problems := list(_problems(model)):
        raise ModelRefused("\n".join(problems))
    return model


def settings_of(model: Definition) -> dict[str, str]:
    """Return the non-default configuration fields that affect the training result, as strings."""
    from megatron.core.transformer import MLATransformerConfig, TransformerConfig

    kind = MLATransformerConfig if model.config.multi_latent_attention else TransformerConfig
    sizes = {"num_layers": 1, "hidden_size": 1, "num_attention_heads": 1}
    usual = {**GPT_OPTIONS, **OWN_OPTIONS, **vars(kind(**sizes))}
    return {
        name: re.sub(" at 0x[0-9a-f]+", "", getattr(value, "__name__", None) or str(value))
        for name, value in sorted(vars(model.config).items())
        if value != usual.get(name)
        and not (name in usual and is_for_speed(name))
        and not re.search("^_|init_method$|spec$|max_sequence_length", name)
    }


def _activation(name: str) -> Any:
    from megatron.core.activations import quick_gelu, squared_relu

    known = {
        "silu": functional.silu,
        "gelu": functional.gelu,
        "gelu_tanh": partial(functional.gelu, approximate="tanh"),
        "quick_gelu": quick_gelu,
        "squared_relu": squared_relu,
    }
    return known[name]


def _configured(options: dict[str, Any]) -> Any:
    """Build a configuration from the `options` that are its fields, and pop these options."""
    from megatron.core.transformer import MLATransformerConfig, TransformerConfig

    kind = MLATransformerConfig if options.get("multi_latent_attention") else TransformerConfig
    # The constructor would require the packages of some fused kernels, which only workers need.
    names = [f.name for f in fields(kind) if f.name in options and not is_for_speed(f.name)]
    usual = {"hidden_dropout": 0.0, "attention_dropout": 0.0, "moe_grouped_gemm": False}
    usual["is_hybrid_model"] = bool(options.get("hybrid_layer_pattern"))
    config = kind(**usual | {name: options.pop(name) for name in names})
    _check_draws(config)
    return config


def _provided(request: Request) -> Definition:
    """Call a model provider, whose module may be in the current directory."""
    from megatron.core.transformer import TransformerConfig

    if (here := str(Path.cwd())) not in sys.path:
        sys.path.append(here)
    name, script = request.provider or "", request.script
    try:
        provide: Callable[..., Any] = (script and recipe_of(script)[0].model) or resolve_name(name)
        given = provide(request.hf_config) if request.hf_config else provide()
    except ModelRefused:
        raise
    except (Exception, SystemExit) as error:
        lacks = isinstance(error, ImportError)
        remedy = f"\nInstall the module, or put it into {here} or on PYTHONPATH." if lacks else ""
        raise ModelRefused(
            f"model.provider: {name} raised:\n{users_traceback(error)}{remedy}"
        ) from None
    parts: Any = given if isinstance(given, tuple) else (given,)
    config, spec, axes, *_ = parts + (None,) * 3
    if not isinstance(config, TransformerConfig) or not isinstance(axes or {}, dict) or parts[3:]:
        raise ModelRefused(
            f"model.provider: {name} returned {', '.join(type(part).__name__ for part in parts)}. "
            "Return a TransformerConfig, optionally followed by a layer spec and a dict of axes."
        )
    if getattr(config, "provide", None):
        bridged = _bridge_spec(config)
        spec = spec or bridged
    _check_draws(config)
    axes = {axis: (f,) if isinstance(f, str) else tuple(f) for axis, f in (axes or {}).items()}
    return Definition(config, spec, axes)


def _check_draws(config: Any) -> None:
    """Raise ModelRefused for a custom init_method, which `initial_weights` ignores."""
    usual = config.init_method_std
    residual = usual / (config.num_layers * (1 if config.is_hybrid_model else 2)) ** 0.5
    for name, deviation in (("", usual), ("embedding_", usual), ("output_layer_", residual)):
        given = getattr(getattr(config, f"{name}init_method"), "keywords", {}).get("std", 0.0)
        if not math.isclose(given, deviation):
            raise ModelRefused(
                f"{name}init_method would be ignored, because everstep draws these weights from a "
                f"normal distribution with standard deviation {deviation:g}. Set only "
                "init_method_std, even with checkpoint.initial."
            )


def _bridge_spec(provider: Any) -> Any:
    """Finalize a Megatron Bridge provider, and return its layer spec unless that is the default."""
    builds = provider.provide.__qualname__
    if not re.fullmatch(r"(GPT|Mamba|Hybrid)ModelProvider\.provide", builds):
        raise ModelRefused(
            f"Megatron Bridge's {builds} builds the model in a custom way, which everstep's loop "
            "does not support. Train it with a Bridge recipe under everstep megatron "
            "(docs/fine-tuning.md), or have model.provider return a configuration and a layer spec."
        )
    provider.finalize()
    provider.max_sequence_length = provider.seq_length
    spec = getattr(provider, "transformer_layer_spec", None)
    return None if is_usual_spec(spec) else spec


def _problems(model: Definition) -> Iterator[str]:
    config = model.config
    allowed = dict(_ALLOWED)
    for field in fields(config):
        is_other = re.match("moe_|mtp_", field.name) and not _OURS.fullmatch(field.name)
        if is_other and not is_for_speed(field.name) and field.default is not MISSING:
            allowed[field.name] = (field.default,), _UNKNOWN
    for name, (values, why) in allowed.items():
        value = getattr(config, name, values[0])
        if any(item not in values for item in (value if isinstance(value, list) else [value])):
            yield f"{name} is {value!r}, but {why}. Set it to {' or '.join(map(repr, values))}."
    for name in ("hidden_dropout", "attention_dropout"):
        if not isinstance(rate := getattr(config, name), int | float) or not 0 <= rate < 1:
            yield f"{name} is {rate!r}. Set it to a number that is at least 0 and below 1."
    yield from _group_problems(config)
    yield from _own_option_problems(config)
    if config.mtp_num_layers and config.hybrid_layer_pattern:
        yield "mtp_num_layers is not supported with hybrid_layer_pattern. Remove one of them."
    if config.moe_shared_expert_intermediate_size and config.add_bias_linear:
        yield "Shared experts do not support biases. Set add_bias_linear to false."
    if config.fp8 and config.fp8_recipe == "delayed":
        yield "fp8_recipe is delayed, whose scales a failure would lose. Set it to tensorwise."
    if config.mtp_num_layers and config.position_embedding_type == "learned_absolute":
        yield (
            "mtp_num_layers is not supported with learned position embeddings. Set "
            "position_embedding_type to rope."
        )
    for axis, names in model.own_axes.items():
        for name in names:
            value = model.value(name) if hasattr(config, name.partition(".")[0]) else None
            if type(value) is not int or value < 1:
                yield f"Axis {axis}: {name} is {value!r}. List only positive integer fields."


def _own_option_problems(config: Any) -> Iterator[str]:
    """Yield an error if `qk_layernorm_across_heads` or `window_rotary_base` is set incorrectly.

    everstep adds these two options to megatron-core's configuration.
    """
    if config.qk_layernorm_across_heads:
        needed = {"qk_layernorm": True, "normalization": "RMSNorm"} | dict.fromkeys(
            (
                "layernorm_zero_centered_gamma",
                "multi_latent_attention",
                "heterogeneous_block_specs",
            ),
            False,
        )
        for name, value in needed.items():
            if (given := getattr(config, name)) != value:
                yield f"qk_layernorm_across_heads needs {name} to be {value}, but it is {given}."
    if (base := config.window_rotary_base) is None:
        return
    if base != SAME_BASE and not (type(base) in (int, float) and base >= 1):
        yield f"window_rotary_base is {base!r}. Set it to at least 1, or to {SAME_BASE!r}."
    if config.multi_latent_attention or config.position_embedding_type not in ("rope", "yarn"):
        yield "window_rotary_base needs rotary embeddings and no latent attention. Remove it."


def _group_problems(config: Any) -> Iterator[str]:
    """Yield the errors in the settings of group-limited routing."""
    experts, groups = config.num_moe_experts, config.moe_router_num_groups
    allowed, top_k = config.moe_router_group_topk, config.moe_router_topk
    if not (experts and groups and allowed):
        return
    if experts % groups:
        yield f"moe_router_num_groups is {groups}. Set it to a divisor of the {experts} experts."
    elif allowed > groups:
        yield (
            f"moe_router_group_topk is {allowed}, but there are only {groups} groups. Set it to "
            f"{groups} or less."
        )
    elif (within := allowed * experts // groups) < top_k:
        yield (
            f"moe_router_group_topk is {allowed}, which leaves {within} experts, but each token "
            f"needs {top_k}. Set it to {-(-top_k * groups // experts)} or more."
        )
