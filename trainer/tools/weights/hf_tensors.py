"""The table of a model's tensors: their names and shapes in Megatron and in Hugging Face.

Megatron's names are those of `tools.weights.torch_dist`, with one tensor for each layer and with
the norms apart from the linear layers. Import and export both follow this table.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from math import prod
from operator import itemgetter
from typing import Final, NamedTuple

import torch
from torch import Tensor

from everstep.trainer.tools.weights.families.family import Family, Ours

EMBEDDING: Final = "embedding.word_embeddings.weight"

Shape = tuple[int, ...]
Shapes = Mapping[str, Shape]


class Part(NamedTuple):
    """A Hugging Face tensor. `view` selects its values from a Megatron tensor, in their order."""

    name: str
    shape: Shape
    view: Callable[[Tensor], Tensor] = itemgetter(...)


class Weight(NamedTuple):
    """A Megatron tensor, and the Hugging Face tensors that it consists of."""

    name: str
    shape: Shape
    parts: Sequence[Part]

    def split(self, whole: Tensor, dtype: torch.dtype) -> dict[str, Tensor]:
        """Return the Hugging Face tensors in the values `whole`, for a model in `dtype`."""
        whole = whole.to(self._own(dtype))
        return {part.name: part.view(whole).contiguous().view(part.shape) for part in self.parts}

    def joined(self, read: Callable[[str], Tensor], dtype: torch.dtype) -> Tensor:
        """Return the Megatron tensor for a model in `dtype`. `read` returns a part by its name."""
        whole = torch.empty(self.shape, dtype=self._own(dtype))
        for part in self.parts:
            view = part.view(whole)
            view.copy_(read(part.name).view(view.shape))
        return whole

    def _own(self, dtype: torch.dtype) -> torch.dtype:
        # Megatron keeps the router's expert bias in float32, whatever the model's dtype is.
        is_bias = self.name.endswith("expert_bias")
        return torch.promote_types(dtype, torch.float32) if is_bias else dtype


def weights_of(family: Family, ours: Ours, stored: Shapes) -> Iterator[Weight]:
    """Yield the tensors of the model with the fields `ours`, as `fields_of` returns them.

    On import, `stored` has the shapes in the Hugging Face files, which show the experts' layout.
    """
    hidden = ours["hidden_size"]
    yield _same(EMBEDDING, "model.embed_tokens.weight", ours["vocab_size"], hidden)
    experts = _expert_layout(family, hidden, stored)
    for number in range(ours["num_layers"]):
        for name, shape, parts in _layer(ours, number, experts):
            own = [part._replace(name=_renamed(family, number, part.name)) for part in parts]
            yield Weight(f"decoder.layers.{number}.{name}", shape, own)
    yield _norm("decoder.final_layernorm", "model.norm", hidden)
    if not ours["share_embeddings_and_output_weights"]:
        yield _same("output_layer.weight", "lm_head.weight", ours["vocab_size"], hidden)


def check_shapes(where: object, wanted: Shapes, stored: Shapes) -> None:
    """Raise ValueError unless the checkpoint `where` has exactly the `wanted` tensors."""
    start = f"{where} does not contain the model that its settings describe"
    for name, shape in wanted.items():
        if (found := stored.get(name)) is None:
            raise ValueError(f"{start}: {name} is missing.")
        if found != shape:
            raise ValueError(f"{start}: {name} has shape {found}, but {shape} in the model.")
    if others := stored.keys() - wanted.keys():
        raise ValueError(f"{start}: {min(others)} is not in the model.")


def bytes_of(weights: Iterable[Weight], dtype: torch.dtype) -> int:
    """Return the size of `weights` in `dtype`."""
    return sum(prod(weight.shape) for weight in weights) * dtype.itemsize


_Experts = Callable[[int, int, int, bool], Iterator[Weight]]
"""A layout of a layer's experts, given their number, their width, the hidden size and whether they
have biases."""


def _layer(ours: Ours, number: int, experts: _Experts) -> Iterator[Weight]:
    hidden = ours["hidden_size"]
    yield _norm("input_layernorm", "input_layernorm", hidden)
    yield from _latent_attention(ours) if ours.get("multi_latent_attention") else _attention(ours)
    if ours.get("post_layernorm"):
        yield _norm("self_attention.linear_proj.post_layernorm", "post_attention_layernorm", hidden)
        yield _norm("pre_mlp_layernorm", "pre_feedforward_layernorm", hidden)
        yield _norm("mlp.linear_fc2.post_layernorm", "post_feedforward_layernorm", hidden)
    else:
        yield _norm("pre_mlp_layernorm", "post_attention_layernorm", hidden)
    pattern = ours.get("moe_layer_freq")
    if ours.get("num_moe_experts") and (pattern is None or pattern[number]):
        yield from _mixture(ours, experts)
    else:
        yield from _mlp("mlp", ours["ffn_hidden_size"], hidden, ours["add_bias_linear"])


def _attention(ours: Ours) -> Iterator[Weight]:
    hidden = ours["hidden_size"]
    channels = ours["kv_channels"]
    heads = ours["num_attention_heads"]
    groups = ours["num_query_groups"]
    has_bias = ours["add_bias_linear"]
    counts = {"q": heads, "k": groups, "v": groups}
    rows = {f"self_attn.{letter}_proj": count * channels for letter, count in counts.items()}
    has_qkv_bias = has_bias or ours.get("add_qkv_bias")
    yield from _linear("self_attention.linear_qkv", rows, hidden, has_qkv_bias, groups)
    yield from _linear(
        "self_attention.linear_proj", {"self_attn.o_proj": hidden}, heads * channels, has_bias
    )
    if ours["qk_layernorm"]:
        yield _norm("self_attention.q_layernorm", "self_attn.q_norm", channels)
        yield _norm("self_attention.k_layernorm", "self_attn.k_norm", channels)
    if ours.get("softmax_type") == "learnable":
        yield _same("self_attention.core_attention.softmax_offset", "self_attn.sinks", heads)


def _latent_attention(ours: Ours) -> Iterator[Weight]:
    hidden = ours["hidden_size"]
    heads = ours["num_attention_heads"]
    rotated = ours["qk_pos_emb_head_dim"]
    queries = heads * (ours["qk_head_dim"] + rotated)
    values = heads * ours["v_head_dim"]
    rank = ours["kv_lora_rank"]
    table: list[tuple[str, str, Shape]] = [
        ("linear_kv_down_proj", "kv_a_proj_with_mqa", (rank + rotated, hidden)),
        ("kv_layernorm", "kv_a_layernorm", (rank,)),
        ("linear_kv_up_proj", "kv_b_proj", (heads * ours["qk_head_dim"] + values, rank)),
        ("linear_proj", "o_proj", (hidden, values)),
    ]
    if query_rank := ours["q_lora_rank"]:
        table += [
            ("linear_q_down_proj", "q_a_proj", (query_rank, hidden)),
            ("q_layernorm", "q_a_layernorm", (query_rank,)),
            ("linear_q_up_proj", "q_b_proj", (queries, query_rank)),
        ]
    else:
        table.append(("linear_q_proj", "q_proj", (queries, hidden)))
    for name, theirs, shape in table:
        yield _same(f"self_attention.{name}.weight", f"self_attn.{theirs}.weight", *shape)


def _mlp(name: str, width: int, hidden: int, has_bias: bool) -> Iterator[Weight]:
    rows = {f"{name}.gate_proj": width, f"{name}.up_proj": width}
    yield from _linear(f"{name}.linear_fc1", rows, hidden, has_bias)
    yield from _linear(f"{name}.linear_fc2", {f"{name}.down_proj": hidden}, width, has_bias)


def _mixture(ours: Ours, experts: _Experts) -> Iterator[Weight]:
    hidden = ours["hidden_size"]
    count = ours["num_moe_experts"]
    has_bias = ours["add_bias_linear"]
    yield from _linear("mlp.router", {"mlp.gate": count}, hidden, has_bias)
    if ours.get("moe_router_enable_expert_bias"):
        yield _same("mlp.router.expert_bias", "mlp.gate.e_score_correction_bias", count)
    yield from experts(count, ours["moe_ffn_hidden_size"], hidden, has_bias)
    if width := ours.get("moe_shared_expert_intermediate_size"):
        yield from _mlp("mlp.shared_experts", width, hidden, has_bias)
    if ours.get("moe_shared_expert_gate"):
        yield _same("mlp.shared_experts.gate_weight", "mlp.shared_expert_gate.weight", 1, hidden)


_FIRST: Final = "mlp.experts.experts.linear_fc1"
_SECOND: Final = "mlp.experts.experts.linear_fc2"
_GATE_UP: Final = "mlp.experts.gate_up_proj"
_DOWN: Final = "mlp.experts.down_proj"


def _expert_layout(family: Family, hidden: int, stored: Shapes) -> _Experts:
    first, second = (
        next((shape for name, shape in stored.items() if name.endswith(end)), ())
        for end in (_GATE_UP, _DOWN)
    )
    # Qwen3-VL was published with inputs before outputs. At most one of the two is square.
    if family.stacks_experts or (first and (*first[2:], *second[1:2]) != (hidden, hidden)):
        return partial(_inputs_first, family.interleaves_gates)
    return _outputs_first if first else _separate


def _separate(count: int, width: int, hidden: int, _has_bias: bool) -> Iterator[Weight]:
    halves = {"gate_proj": slice(width), "up_proj": slice(width, None)}
    firsts = [
        Part(f"mlp.experts.{n}.{half}.weight", (width, hidden), itemgetter((n, rows)))
        for n in range(count)
        for half, rows in halves.items()
    ]
    seconds = [
        Part(f"mlp.experts.{n}.down_proj.weight", (hidden, width), itemgetter(n))
        for n in range(count)
    ]
    yield Weight(f"{_FIRST}.weight", (count, 2 * width, hidden), firsts)
    yield Weight(f"{_SECOND}.weight", (count, hidden, width), seconds)


def _outputs_first(count: int, width: int, hidden: int, _has_bias: bool) -> Iterator[Weight]:
    """Yield stacked experts in the layout that transformers 5 has in memory."""
    yield _same(f"{_FIRST}.weight", _GATE_UP, count, 2 * width, hidden)
    yield _same(f"{_SECOND}.weight", _DOWN, count, hidden, width)


def _inputs_first(
    interleaves: bool, count: int, width: int, hidden: int, has_bias: bool
) -> Iterator[Weight]:
    def columns(rows: Tensor) -> Tensor:
        return rows.unflatten(-1, (2, width)).mT if interleaves else rows

    first = Part(_GATE_UP, (count, hidden, 2 * width), lambda whole: columns(whole.mT))
    second = Part(_DOWN, (count, width, hidden), lambda whole: whole.mT)
    yield Weight(f"{_FIRST}.weight", (count, 2 * width, hidden), [first])
    yield Weight(f"{_SECOND}.weight", (count, hidden, width), [second])
    if has_bias:
        bias = Part(f"{_GATE_UP}_bias", (count, 2 * width), columns)
        yield Weight(f"{_FIRST}.bias", bias.shape, [bias])
        yield _same(f"{_SECOND}.bias", f"{_DOWN}_bias", count, hidden)


def _linear(
    name: str, rows: Mapping[str, int], columns: int, has_bias: object, groups: int = 1
) -> Iterator[Weight]:
    """Yield a linear layer that fuses the Hugging Face modules in `rows`.

    Megatron interleaves them: each of the `groups` has its share of every module's rows.
    """

    def block(number: int, whole: Tensor) -> Tensor:
        sizes = [count // groups for count in rows.values()]
        return whole.view(groups, sum(sizes), -1).split_with_sizes(sizes, dim=1)[number]

    leaves: dict[str, Shape] = {"weight": (columns,)}
    if has_bias:
        leaves["bias"] = ()
    for leaf, inner in leaves.items():
        parts = [
            Part(f"{module}.{leaf}", (count, *inner), partial(block, number))
            for number, (module, count) in enumerate(rows.items())
        ]
        yield Weight(f"{name}.{leaf}", (sum(rows.values()), *inner), parts)


def _norm(name: str, theirs: str, size: int) -> Weight:
    return _same(f"{name}.weight", f"{theirs}.weight", size)


def _same(name: str, theirs: str, *shape: int) -> Weight:
    return Weight(name, shape, [Part(theirs, shape)])


def _renamed(family: Family, layer: int, name: str) -> str:
    own = (family.modules.get(module, module) for module in name.split("."))
    return f"model.layers.{layer}.{'.'.join(own)}"
