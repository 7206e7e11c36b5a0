"""The description of a family of Hugging Face models, and the keys that families share."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any, Final

_IDLE: Final = re.compile(
    r"_.*|.*_token_ids?|(torch_)?dtype|architectures|auto_map|transformers.*|unsloth.*|use_cache"
    r"|output_.*|return_dict|id2label|label2id|problem_type|chunk_size_feed_forward|ep_size"
    r"|pretraining_tp|is_llama_config|cache_implementation|max_position_embeddings"
    r"|initial_context_length|for_llm_compressor"
    # Quantized weights are rejected when they are read.
    r"|quantization_config"
    # transformers 4 saves the defaults of generation in a text_config.
    r"|(length|repetition)_penalty|max_length|num_beam(s|_groups)|num_return_sequences|temperature"
    r"|top_[kp]|typical_p"
)

ACTIVATIONS: Final = {"silu": "silu", "gelu": "gelu", "gelu_pytorch_tanh": "gelu_tanh"}

Ours = dict[str, Any]
"""A model's fields, under the names of megatron-core's TransformerConfig and GPTModel."""
Theirs = dict[str, Any]
"""The keys and values of a Hugging Face config.json."""


class Keys(dict[str, Any]):
    """The keys of a Hugging Face config.json that have not been translated into fields yet."""

    def take(self, *names: str, default: Any = ...) -> Any:
        """Pop a config.json key that may have any of these `names`, and return its value.

        If several names are present, all are removed, and the first non-null value is returned.
        """
        given = [value for name in names if (value := self.pop(name, None)) is not None]
        if not given and default is ...:
            raise ValueError(f"config.json lacks {names[0]}. Add it.")
        return given[0] if given else default

    def choice(self, name: str, *known: Any) -> Any:
        """Remove a config.json key and return its value, which must be one of `known`.

        The default is the first value in `known`.
        """
        if (value := self.take(name, default=known[0])) not in known:
            raise ValueError(
                f"config.json has {name} {value!r}, but everstep supports only "
                f"{', '.join(map(repr, known))}."
            )
        return value

    def refuse_rest(self) -> None:
        """Raise ValueError if a leftover config.json key may change the model."""
        if left := [name for name, value in self.items() if value and not _IDLE.fullmatch(name)]:
            raise ValueError(
                f"config.json has {', '.join(left)}, which everstep does not support. To convert "
                "the model anyway, use a copy of the config.json without these keys."
            )


@dataclass(frozen=True)
class Family:
    """A Hugging Face architecture, and its translation to and from megatron-core's fields."""

    architecture: str
    """The name of the model's class in transformers and vLLM."""
    fields: Callable[[Keys, Ours], Ours]
    """The function that translates the family's own config.json keys into fields. It also receives
    the sizes that all families share."""
    keys: Callable[[Ours, Theirs], Theirs]
    """The inverse of `fields`, which returns the family's own config.json keys for a trained model.

    It receives the model with all defaults and patterns resolved (`tools.weights.hf_config`), and
    the keys that all families share. It should write only what the libraries that load this family
    really compute, and check nothing: the result is read back, and a model that differs is
    rejected."""
    modules: Mapping[str, str] = field(default_factory=dict)
    """The family's own names for modules in the table of `tools.weights.hf_tensors`."""
    defaults: Mapping[str, Any] = field(default_factory=dict)
    """The values that transformers assumes for keys that a config.json omits."""
    kept: tuple[str, ...] = ()
    """The config.json keys that do not affect training. An export copies them from the model that
    was imported, if the checkpoint has its config.json."""
    same_as: str | None = None
    """The family that has the same architecture under another name. Exports use that family."""
    forced_tokenizer: str | None = None
    """The class that AutoTokenizer of transformers 5 uses, whatever tokenizer_config.json says."""
    stacks_experts: bool = False
    """Whether all experts of a layer are stored in one tensor, with inputs before outputs."""
    interleaves_gates: bool = False
    """Whether gate and up columns alternate in the tensor of stacked experts."""


def windows(keys: Keys, ours: Ours, slides: Callable[[int], bool]) -> Ours:
    """Translate the sliding-window keys of a config.json into fields.

    The key `layer_types` says which layers use the window. For a layer `n` that it does not list,
    `slides(n)` decides.
    """
    size = keys.take("sliding_window", "sliding_window_size", default=None)
    kinds = keys.take("layer_types", default=())
    layers = [
        int(kinds[n] == "sliding_attention" if n < len(kinds) else slides(n))
        for n in range(ours["num_layers"])
    ]
    is_used = size and any(layers)
    return {"window_size": [size - 1, 0], "window_attn_skip_freq": layers} if is_used else {}


def experts(keys: Keys, ours: Ours, is_sparse: Callable[[int], bool] = lambda _: True) -> Ours:
    """Translate the expert and router keys of a config.json into fields.

    `is_sparse` selects the MoE layers.
    """
    pattern = [int(is_sparse(n)) for n in range(ours["num_layers"])]
    return {
        "num_moe_experts": keys.take("n_routed_experts", "num_experts", "num_local_experts"),
        "moe_router_topk": keys.take("num_experts_per_tok", "experts_per_token"),
        "moe_ffn_hidden_size": keys.take("moe_intermediate_size", default=ours["ffn_hidden_size"]),
        "moe_aux_loss_coeff": keys.take("router_aux_loss_coef", "aux_loss_alpha", default=0.0),
        # With a list Megatron does not stack the layers, and nobody passes one if all are alike.
        **({} if all(pattern) else {"moe_layer_freq": pattern}),
    }


def window_keys(ours: Ours) -> Theirs:
    """Return the config.json keys for sliding windows. This is the inverse of `windows`."""
    kinds = ("full_attention", "sliding_attention")
    size = ours["window_size"]
    return {
        "sliding_window": size[0] + 1 if size else None,
        "layer_types": [kinds[slides] for slides in ours["window_attn_skip_freq"]],
    }


def expert_keys(ours: Ours, count: str, width: str = "moe_intermediate_size") -> Theirs:
    """Return the config.json keys for experts.

    The arguments give this model family's key names for the number and the width of the experts.
    """
    balance = ours.get("moe_aux_loss_coeff") or 0.0
    return {
        count: ours["num_moe_experts"],
        width: ours["moe_ffn_hidden_size"],
        "num_experts_per_tok": ours["moe_router_topk"],
        "router_aux_loss_coef": float(balance[0] if isinstance(balance, list) else balance),
    }
