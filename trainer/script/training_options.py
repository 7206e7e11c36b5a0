"""The options by which two attempts from one checkpoint differ, such as skips and hyperparameters.

A batch script may work out any other option anew for each job, so only known names count.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final

from everstep.elastic.config.command_line import differences, field_name, last_values

_OF_TRAINING: Final = re.compile(
    r"""
    iterations_to_skip | seed | random_seed | clip_grad | qk_clip\w*
    | (decoupled_)?(min_)?lr | lr_(decay|warmup|wsd)_\w+ | \w*weight_decay\w*
    | optimizer | \w+_(beta\d|eps|epsilon|momentum|dropout|loss_coeff) | \w*loss_scal\w+
    | moe_router_(bias_update_rate|load_balancing_type) | moe_expert_capacity_factor
    | (global|rampup)_batch_size | step_batch_size_schedule
    | bf16 | fp16 | fp[48](_format|_recipe)? | \w+_in_fp32 | moe_router_dtype | muon_\w+
    """,
    re.VERBOSE,
)
_OF_MODEL_AND_SAMPLES: Final = re.compile(
    r"""
    (mtp_|encoder_|decoder_)?num_layers | \w*hidden_size | kv_channels | spec | transformer_impl
    | num_(attention_heads|query_groups|(moe_)?experts)
    | (group_query|multi_latent)_attention | attention_(backend|output_gate) | use_flash_attn
    | experimental_attention_variant | window_\w+ | softmax_(type|scale) | \w+_(lora_rank|head_dim)
    | apply_(query_key_layer_scaling|layernorm_1p|residual_connection_post_layernorm)
    | normalization | qk_(layernorm|l2_norm) | layernorm_zero_centered_gamma | \w+_softcapping
    | swiglu | squared_relu | quick_geglu | openai_gelu | gated_linear_unit | activation_func\w*
    | (add|disable)_bias_linear | add_qkv_bias | \w+_embeddings_and_output_weights
    | \w*position_embedding\w* | rotary_\w+ | (use_|no_)?rope_(type|freq|scaling\w*) | mscale\w*
    | moe_router_(\w*topk\w*|score_function|pre_softmax|num_groups|enable_expert_bias)
    | moe_(layer_freq|token_drop_policy|latent_size|shared_expert_(intermediate_size|gate))
    | mamba_(state_dim|num_\w+) | fp32_residual_connection | \w+_(in|layers)_bf16
    | (encoder_|decoder_)?seq(uence)?_length | vocab_size | tokenizer_type | split | mock_data
    | reset_(position_ids|attention_mask) | eod_mask_loss | calculate_per_token_loss
    | dataloader_type
    """,
    re.VERBOSE,
)


def training_options(arguments: Sequence[str]) -> dict[str, str]:
    """Return the command's skips, seed and hyperparameters."""
    return _options(arguments, _OF_TRAINING)


def attempt_options(arguments: Sequence[str]) -> dict[str, str]:
    """Return the `training_options`, and those that shape the model and its samples."""
    return training_options(arguments) | _options(arguments, _OF_MODEL_AND_SAMPLES)


def _options(arguments: Sequence[str], names: re.Pattern[str]) -> dict[str, str]:
    """Return these flags or Bridge overrides by field name, however their values are spelled."""
    found = {}
    for option in differences((), arguments):
        name = field_name(option.name)
        if names.fullmatch(name):
            words = re.findall(r"[^\s,\[\]]+", " ".join(last_values(arguments, option.name)))
            # A path after the values is a positional argument.
            found[name] = " ".join(_normalized(word) for word in words if "/" not in word)
    return found


def scales_with_batch(name: str) -> bool:
    """Return whether an option is the batch size, or part of the learning rate's schedule."""
    return bool({"batch", "lr"} & set(name.split("_")))


def _normalized(word: str) -> str:
    try:
        return f"{float(word):.15g}"
    except ValueError:
        return word
