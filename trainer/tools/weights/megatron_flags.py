"""Derives the Megatron-LM flags that build a model from the fields of its configuration."""

from __future__ import annotations

import re
import sys
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, Final, NamedTuple

FLAGS: Final = "megatron_flags.txt"
_RENAMED: Final = {
    "layernorm_epsilon": "norm-epsilon",
    "layernorm_zero_centered_gamma": "apply-layernorm-1p",
    "num_moe_experts": "num-experts",
    "rope_scaling": "use-rope-scaling",
    "seq_len_interpolation_factor": "rotary-seq-len-interpolation-factor",
    "yarn_mscale": "mscale",
    "yarn_mscale_all_dim": "mscale-all-dim",
    "yarn_rotary_scaling_factor": "rotary-scaling-factor",
}
_IF_FALSE: Final = {
    "add_bias_linear": "--disable-bias-linear",
    "share_embeddings_and_output_weights": "--untie-embeddings-and-output-weights",
    "yarn_correction_range_round_to_int": "--no-yarn-correction-range-round-to-int",
}
_ACTIVATIONS: Final = {
    ("silu", True): "--swiglu",
    ("quick_gelu", True): "--quick-geglu --no-bias-gelu-fusion",
    ("squared_relu", False): "--squared-relu --no-bias-gelu-fusion",
    # Megatron's fused kernel approximates GELU.
    ("gelu", False): "--no-bias-gelu-fusion",
}
"""The flags for each activation function, keyed by its name and by whether the MLP is gated."""
_DEFAULTS: Final = {"position_embedding_type": "rope", "hidden_dropout": 0, "attention_dropout": 0}
_LATENT_DEFAULTS: Final = {"q_lora_rank": 512, "kv_lora_rank": 512, "rotary_scaling_factor": 40}
"""everstep's defaults for the fields whose Megatron flags have different defaults."""
_BUILT_IN: Final = {"beta_fast": 32, "beta_slow": 1, "rope_scaling_band": [1, 4, 8192]}
"""The fields that have no Megatron flag, with the values that Megatron hard-codes."""
_RECENT: Final = {"rope_scaling_factor": 8, "original_max_position_embeddings": 4096}
"""The fields that pretrain_gpt.py can set since Megatron-LM 0.21, with their values until then."""
_WHOLE_NUMBERS: Final = ("rotary_base", "seq_len_interpolation_factor")
"""The fields whose flags accept no decimal point."""
WITHOUT_FLAG: Final = (
    *("attn_logit_softcapping", "embedding_multiplier", "final_logit_softcapping"),
    *("moe_router_group_scores", "post_layernorm", "qk_l2_norm", "softmax_scale"),
    *_BUILT_IN,
)
"""The fields that no Megatron flag sets. --qk-l2-norm differs from qk_l2_norm, because it also
normalizes in the layers without RoPE."""
_NOT_COMPUTED: Final = {
    "pre_layernorm": True,
    "qk_layernorm_across_heads": False,
    "window_rotary_base": None,
}
"""The fields that Megatron's layers lack, with the values at which they make no difference."""
_OF_GPT: Final = re.compile(
    r"embedding\.(word|position)_embeddings\.weight|output_layer\.weight"
    r"|mtp\.layers\.\d+\.(enorm|hnorm|eh_proj|final_layernorm)\.weight"
    r"|(decoder|mtp)\.(final_layernorm|layers\.\d+\.(mtp_model_layer\.)?("
    r"(input|pre_mlp|self_attention\.(q|k|kv))_layernorm|self_attention\.core_attention"
    r"|(self_attention|mlp|mlp\.shared_experts)\.linear_\w+(\.post_layernorm)?"
    r"|mlp\.(router|experts(\.experts\.linear_fc\d)?|shared_experts)))\.\w+"
)
"""A pattern for the names of the tensors in Megatron's GPT, and of Bridge's Gemma 2 norms."""


class Flags(NamedTuple):
    """A model's Megatron flags, one per line, and the settings that no flag can express
    (`lacking`).
    """

    lines: list[str]
    lacking: list[str]
    recent: list[str]
    """The lines that take effect only in Megatron-LM 0.21 and newer."""


def is_for_speed(name: str) -> bool:
    """Return whether a megatron-core field affects only performance, not what the model is."""
    return bool(
        re.search(
            r"fusion|grouped_gemm|dispatcher|deepep|hybridep|overlap|recompute|parallel|pipeline"
            r"|dtype|backend|logging|padding|initialization|persist_layer_norm|transformer_impl"
            r"|^bf16|^fp16$|scaled_down|p2p|_comm_|^inference_|offload|deterministic|per_token_loss",
            name,
        )
    )


def why_not_megatron(fields: Mapping[str, Any], names: Iterable[str]) -> str | None:
    """Return why Megatron's GPT cannot be a model with these fields and tensors, if it cannot."""
    if has := [name for name, usual in _NOT_COMPUTED.items() if fields.get(name, usual) != usual]:
        return f"it has {', '.join(has)}, which Megatron's layers do not compute"
    if other := next((name for name in names if not _OF_GPT.fullmatch(name)), None):
        return f"Megatron's GPT has no tensor {other}"
    return None


def flags_of(fields: Mapping[str, Any], positions: int) -> Flags:
    """Return the Megatron flags of a model with these `fields` and the sequence length
    `positions`."""
    usual = _DEFAULTS | (_LATENT_DEFAULTS if fields.get("multi_latent_attention") else {})
    left: dict[str, Any] = {**usual, **fields}
    left["padded_vocab_size"] = left.pop("vocab_size")
    left["max_position_embeddings"] = left.pop("max_sequence_length", positions)
    left.pop("columns_per_atom", None)
    left["group_query_attention"] = left["num_query_groups"] != left["num_attention_heads"]
    if not left["group_query_attention"]:
        del left["num_query_groups"]
    if not left.get("num_moe_experts"):
        left = {name: value for name, value in left.items() if not name.startswith("moe_")}
    if left.get("rope_scaling_band"):
        left["rope_scaling"] = True
    built_in = dict(_BUILT_IN)
    # The groups' scores do not matter if the router takes all groups, as in GLM-4.5 and Kimi K2.
    if (groups := left.get("moe_router_group_topk")) and groups != left.get(
        "moe_router_num_groups"
    ):
        built_in["moe_router_group_scores"] = left["moe_router_topk"] // groups
    else:
        left.pop("moe_router_group_scores", None)
    unflagged = {name: left.pop(name, None) for name in WITHOUT_FLAG}
    lacking = [
        f"{n} {value}" for n, value in unflagged.items() if value and value != built_in.get(n)
    ]
    if left.get("multi_latent_attention") and left["qk_layernorm"] and not left["q_lora_rank"]:
        # From megatron-core 0.21 on, --qk-layernorm then adds a norm before the queries.
        lacking.append("a norm of the latent keys and values without q_lora_rank")
    for name in filter(left.get, _WHOLE_NUMBERS):
        if left[name] % 1:
            lacking.append(f"{name} {left[name]}")
        left[name] = int(left[name])
    left = {name: value for name, value in left.items() if (name, value) not in _RECENT.items()}
    activation = left.pop("activation_func"), left.pop("gated_linear_unit")
    if not (first := _ACTIVATIONS.get(activation)):
        function, is_gated = activation
        lacking.append(f"gated {function}" if is_gated else str(function))
    lines = [first, *(_flag(name, left[name]) for name in left if not is_for_speed(name))]
    if left.get("num_moe_experts") and left["add_bias_linear"]:
        # Megatron's grouped experts refuse this fusion if they have biases.
        lines.append("--no-bias-dropout-fusion")
    if left.get("rope_type") == "rope":
        # With latent attention, Megatron has this fusion only for YaRN.
        lines.append("--no-rope-fusion")
    recent = [flag for name in _RECENT if (flag := _flag(name, left.get(name)))]
    return Flags(sorted(filter(None, lines)), lacking, recent)


def write_flags(flags: Flags, out: Path) -> None:
    """Write the file FLAGS into `out`, unless the flags would build another model. Say which."""
    if flags.lacking:
        said = (
            f"WARNING: Megatron-LM has no flags for {', '.join(flags.lacking)}, so its "
            "pretrain_gpt.py would compute a different model from these weights. Build the model "
            "in your own script, or train it with Megatron Bridge."
        )
    else:
        (out / FLAGS).write_text("".join(f"{line}\n" for line in flags.lines))
        said = f"The export's {FLAGS} has the flags with which Megatron-LM builds this model."
        if flags.recent:
            said += (
                "\nWARNING: Use Megatron-LM 0.21 or newer. An older pretrain_gpt.py computes a "
                f"different model, because it ignores or lacks {' and '.join(flags.recent)}."
            )
    print(said, file=sys.stderr)


def _flag(name: str, value: Any) -> str | None:
    if name in _IF_FALSE:
        return None if value else _IF_FALSE[name]
    if value is None or value is False:
        return None
    flag = f"--{_RENAMED.get(name) or name.replace('_', '-')}"
    if isinstance(value, list) and name.endswith("_freq"):
        value = f"[{','.join(str(int(entry)) for entry in value)}]"
    elif isinstance(value, list):
        value = ("," if name == "window_size" else " ").join(map(str, value))
    return flag if value is True else f"{flag} {value}"
