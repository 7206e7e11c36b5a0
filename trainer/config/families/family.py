"""What describes a family of Hugging Face models, and the settings that several families share."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from everstep.ntp.layout.model_metadata import ModelRefused

_IDLE: Final = re.compile(
    r"_.*|.*_token_ids?|(torch_)?dtype|architectures|auto_map|transformers.*|unsloth.*|use_cache"
    r"|output_.*|return_dict|id2label|label2id|problem_type|chunk_size_feed_forward|ep_size"
    r"|pretraining_tp|is_llama_config|cache_implementation|max_position_embeddings"
    r"|initial_context_length|for_llm_compressor"
    # Quantized weights are refused where they are read.
    r"|quantization_config"
    # transformers 4 saves the defaults of generation in a text_config.
    r"|(length|repetition)_penalty|max_length|num_beam(s|_groups)|num_return_sequences|temperature"
    r"|top_[kp]|typical_p"
)

ACTIVATIONS: Final = {"silu": "silu", "gelu": "gelu", "gelu_pytorch_tanh": "gelu_tanh"}

Ours = dict[str, Any]
"""Settings of the section ``model`` and fields of megatron-core, side by side."""
Theirs = dict[str, Any]
"""Keys of a config.json."""


class Keys(dict[str, Any]):
    """The keys that have not been used yet."""

    def take(self, *names: str, default: Any = ...) -> Any:
        """The value of the first of several spellings that has one."""
        given = [value for name in names if (value := self.pop(name, None)) is not None]
        if not given and default is ...:
            raise ModelRefused(f"config.json lacks {names[0]}; add it")
        return given[0] if given else default

    def choice(self, name: str, *known: Any) -> Any:
        """One of the `known` values; by default the first."""
        if (value := self.take(name, default=known[0])) not in known:
            raise ModelRefused(
                f"config.json has {name} {value!r}; everstep computes {', '.join(map(repr, known))}"
            )
        return value

    def refuse_rest(self) -> None:
        """Raises ModelRefused if a key is left that may change the model."""
        if left := [name for name, value in self.items() if value and not _IDLE.fullmatch(name)]:
            raise ModelRefused(
                f"config.json has {', '.join(left)}, which everstep would ignore. To train "
                "without, give a folder with a config.json that lacks them"
            )


class Packed(NamedTuple):
    """The blocks of a parameter have so many `rows`, and are stored in the modules of these
    `names`. Blocks of one name follow each other there, within each of so many `heads`."""

    names: Sequence[str]
    rows: Sequence[int]
    heads: int = 1


@dataclass(frozen=True)
class Family:
    """One architecture of transformers, as megatron-core builds it."""

    architecture: str
    """The name of its class in transformers and vLLM."""
    settings: Callable[[Keys, Ours], Ours]
    """Takes the family's own keys out of a config.json, given the sizes that all families have."""
    tensor_names: Mapping[str, str] = field(default_factory=dict)
    """Patterns in our names of tensors, and what replaces them before the usual renaming."""
    forced_tokenizer: str | None = None
    """The class that AutoTokenizer of transformers 5 takes, whatever tokenizer_config.json says."""
    stacks_experts: bool = False
    """Whether all experts of a layer are stored in one tensor, inputs before outputs."""
    keys: Callable[[Ours, Theirs], Theirs] = lambda _ours, _theirs: {}
    """The inverse of `settings`: the family's own keys for a trained model, given the usual keys,
    which it may replace or take out. The model has megatron-core's names, with all defaults and
    patterns resolved (`trainer.weights.hf_config`). Write only what the family's readers compute,
    and check nothing: the result is read again, and a model that differs is refused."""
    defaults: Mapping[str, Any] = field(default_factory=dict)
    """What transformers assumes for keys that a config.json leaves out."""
    prepare: Callable[[Keys], None] = lambda _keys: None
    """Rewrites keys before the usual ones are read, in a family that spells or derives them in
    another way."""
    kept: tuple[str, ...] = ()
    """Keys that training does not depend on. An export takes them from the source."""
    same_as: str | None = None
    """The family that this one is under another name, and that it is exported as."""
    interleaves_gates: bool = False
    """Whether gate and up columns alternate in the tensor of stacked experts."""
    expert_names: tuple[str, str, str] = ("gate_proj", "up_proj", "down_proj")
    """The matrices of an expert that is stored by itself."""
    packed: Callable[[Ours], Mapping[str, Packed]] = lambda _: {}
    """Given `model.megatron`, the parameters of a mixer that have several blocks of rows."""


def windows(keys: Keys, ours: Ours, slides: Callable[[int], bool]) -> Ours:
    """Sliding-window attention where `layer_types` says so, or else where `slides` does."""
    size = keys.take("sliding_window", "sliding_window_size", default=None)
    kinds = keys.take("layer_types", default=())
    layers = [
        int(kinds[n] == "sliding_attention" if n < len(kinds) else slides(n))
        for n in range(ours["num_layers"])
    ]
    is_used = size and any(layers)
    return {"window_size": [size - 1, 0], "window_attn_skip_freq": layers} if is_used else {}


def experts(keys: Keys, ours: Ours, is_sparse: Callable[[int], bool] = lambda _: True) -> Ours:
    """The experts of the layers that are sparse, and their router."""
    return {
        "num_moe_experts": keys.take("n_routed_experts", "num_experts", "num_local_experts"),
        "moe_router_topk": keys.take("num_experts_per_tok", "experts_per_token"),
        "moe_ffn_hidden_size": keys.take("moe_intermediate_size", default=ours["ffn_hidden_size"]),
        "moe_aux_loss_coeff": keys.take("router_aux_loss_coef", "aux_loss_alpha", default=0.0),
        "moe_layer_freq": [int(is_sparse(n)) for n in range(ours["num_layers"])],
    }


def partial_rotary(keys: Keys, default: float = 1.0) -> Ours:
    """The fraction of each head that is rotated, in a family that can rotate less than all."""
    name = "partial_rotary_factor"
    found = keys.take(name, default=default)
    for each in filter(keys.get, ("rope_parameters", "rope_scaling")):
        keys[each] = rope = Keys(keys[each])
        found = rope.take(name, default=found)
    return {"rotary_percent": found}


def window_keys(ours: Ours) -> Theirs:
    """The inverse of `windows`."""
    kinds, size = ("full_attention", "sliding_attention"), ours["window_size"]
    return {
        "sliding_window": size[0] + 1 if size else None,
        "layer_types": [kinds[slides] for slides in ours["window_attn_skip_freq"]],
    }


def expert_keys(ours: Ours, count: str, width: str = "moe_intermediate_size") -> Theirs:
    """The inverse of `experts`, with the family's names for the `count` and `width` of experts."""
    balance = ours.get("moe_aux_loss_coeff") or 0.0
    return {
        count: ours["num_moe_experts"],
        width: ours["moe_ffn_hidden_size"],
        "num_experts_per_tok": ours["moe_router_topk"],
        "router_aux_loss_coef": float(balance[0] if isinstance(balance, list) else balance),
    }


def partial_rotary_keys(ours: Ours, theirs: Theirs) -> Theirs:
    """The inverse of `partial_rotary`."""
    part = {"partial_rotary_factor": float(ours["rotary_percent"])}
    return part | {"rope_parameters": theirs["rope_parameters"] | part}
