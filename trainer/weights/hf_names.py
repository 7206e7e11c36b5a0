"""Maps Hugging Face tensors to views of everstep's tensors, for both import and export."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from torch import Tensor

from everstep.ntp.layout.model_metadata import EMBEDDING, OUTPUT
from everstep.trainer.config.families.family import Family, Packed
from everstep.trainer.config.families.table import FAMILIES
from everstep.trainer.config.model import ModelConfig

_NAMES: Final = {
    "^embedding.word_embeddings": "model.embed_tokens",
    "^output_layer": "lm_head",
    "^decoder.final_layernorm": "model.norm",
    "^decoder": "model",
    "pre_mlp_layernorm|self_attention.linear_proj.post_layernorm": "post_attention_layernorm",
    "mlp.linear_fc2.post_layernorm": "post_feedforward_layernorm",
    "self_attention": "self_attn",
    "core_attention.softmax_offset": "sinks",
    r"\b([qk])_layernorm": r"\1_norm",
    "kv_layernorm": "kv_a_layernorm",
    "linear_q_proj": "q_proj",
    "linear_q_down_proj": "q_a_proj",
    "linear_kv_down_proj": "kv_a_proj_with_mqa",
    "linear_(q|kv)_up_proj": r"\1_b_proj",
    "linear_proj": "o_proj",
    "linear_fc2": "down_proj",
    "expert_bias": "e_score_correction_bias",
    "shared_expert.gate_weight": "shared_expert_gate.weight",
}

Shapes = Mapping[str, tuple[int, ...]]


class Cut(NamedTuple):
    """The correspondence between a checkpoint tensor and (part of) one of the model's tensors.

    `name` and `shape` describe the checkpoint tensor, and `view` is the matching view of the
    model's tensor. `rows` is set if the checkpoint tensor fuses several model tensors. It is then a
    pair: the number of heads that the rows are grouped into, and the slice of each head's rows that
    belongs to `view`.
    """

    name: str
    view: Tensor
    shape: tuple[int, ...]
    rows: tuple[int, slice] | None = None

    def within(self, stored: Tensor) -> Tensor:
        """Return the slice of the checkpoint tensor `stored` that belongs to this model tensor.

        The result has the shape of `view`.
        """
        if self.rows is not None:
            heads, rows = self.rows
            stored = stored.unflatten(0, (heads, -1))[:, rows]
        return stored.view(self.view.shape)

    def put(self, tensors: dict[str, Tensor]) -> None:
        """Store this slice of a model tensor in the dict `tensors`, under its checkpoint name."""
        if self.rows is None:
            tensors[self.name] = self.view.contiguous().view(self.shape)
            return
        if self.name not in tensors:
            tensors[self.name] = self.view.new_zeros(self.shape)
        self.within(tensors[self.name]).copy_(self.view)


def hf_cuts(
    family: str, model: ModelConfig, name: str, whole: Tensor, stored: Shapes | None = None
) -> Iterator[Cut]:
    """Yield the Hugging Face tensors that make up one unsharded tensor of everstep's model.

    On import, `stored` has the shapes in the checkpoint, where experts may have any of three
    layouts.
    """
    entry = FAMILIES[family]
    is_vocabulary = name in (EMBEDDING, OUTPUT)
    router = {} if entry.stacks_experts else {"router": "gate"}
    for ours, theirs in (*entry.tensor_names.items(), *(_NAMES | router).items()):
        name = re.sub(ours, theirs, name)
    if ".experts." in name:
        yield from _experts(entry, model, name, whole, stored or {})
    elif "linear_qkv" in name:
        yield from _attention(model, name, whole)
    elif "linear_fc1" in name:
        for half, part in _halves(model, ("gate_proj", "up_proj"), whole):
            yield _plain(name.replace("linear_fc1", half), part)
    elif is_vocabulary:
        yield _plain(name, whole.flatten(0, -2)[: model.vocab_size])
    elif packed := entry.packed(model.megatron).get(name.split(".")[-2]):
        yield from _blocks(packed, name, whole)
    else:
        yield _plain(name, whole)


def _plain(name: str, view: Tensor) -> Cut:
    """Map a model tensor to the Hugging Face tensor `name`, flattened to a vector or a matrix."""
    if view.dim() == 1 or name.endswith("norm.weight") or not name.endswith("weight"):
        return Cut(name, view, (view.numel(),))
    if name.endswith(("o_proj.weight", "out_proj.weight", "down_proj.weight")):
        return Cut(name, view, (len(view), view.numel() // len(view)))
    return Cut(name, view, (view.numel() // view.shape[-1], view.shape[-1]))


def _attention(model: ModelConfig, name: str, whole: Tensor) -> Iterator[Cut]:
    width = whole.shape[-1] if name.endswith("weight") else 1
    heads = whole.view(model.query_groups, -1, model.head_channels, width)
    queries, keys, values = heads.tensor_split([-2, -1], dim=1)
    if model.megatron.get("attention_output_gate"):
        # In Megatron the gates follow all queries of a group. In Hugging Face each follows its
        # query.
        queries = queries.unflatten(1, (2, -1)).transpose(1, 2)
    for letter, part in zip("qkv", (queries, keys, values), strict=True):
        yield _plain(name.replace("linear_qkv", f"{letter}_proj"), part)


def _halves(
    model: ModelConfig, names: Sequence[str], first: Tensor
) -> Iterable[tuple[str, Tensor]]:
    """Split an MLP's `first` linear layer into its named gate and up projections."""
    return zip(names, first, strict=True) if model.gated_linear_unit else [(names[1], first)]


def _blocks(packed: Packed, name: str, whole: Tensor) -> Iterator[Cut]:
    """Split a fused Mamba or gated delta net parameter into its Hugging Face tensors.

    The parameter concatenates several projections. `whole` has one of them, or all of them if they
    have the same size.
    """
    parameter, _, number = name.partition("#")
    mixer, module, leaf = parameter.rsplit(".", 2)
    inner = () if leaf == "bias" else (1, -1) if module == "conv1d" else (-1,)
    for at, block in [(int(number), whole)] if number else enumerate(whole):
        theirs = packed.names[at]
        sizes = [
            rows if n == theirs else 0 for n, rows in zip(packed.names, packed.rows, strict=True)
        ]
        start, stop = (sum(sizes[:end]) // packed.heads for end in (at, at + 1))
        view = block.view(packed.heads, stop - start, *inner)
        shape = (sum(sizes), *view.shape[2:])
        yield Cut(f"{mixer}.{theirs}.{leaf}", view, shape, (packed.heads, slice(start, stop)))


def _experts(
    family: Family, model: ModelConfig, name: str, whole: Tensor, stored: Shapes
) -> Iterator[Cut]:
    layer, _, leaf = name.rpartition(".")
    is_first = "1" in leaf
    stacked = f"{layer}.{'gate_up' if is_first else 'down'}_proj"
    if whole.shape[1] == 1:
        whole = whole.squeeze(1)
    first, second = (stored.get(f"{layer}.{kind}_proj") for kind in ("gate_up", "down"))
    # Qwen3-VL was published with inputs before outputs. At most one of the two is square.
    has_inputs_first = first and second and (*first[2:], *second[1:2]) != (model.hidden_size,) * 2
    if family.stacks_experts or has_inputs_first:
        is_bias = leaf.endswith("bias")
        view = whole if is_bias else whole.movedim(-1, 1)
        if is_first and family.interleaves_gates:
            view = view.mT
        shape = (*view.shape[:-2], view.shape[-2:].numel()) if is_first else tuple(view.shape)
        yield Cut(f"{stacked}_bias" if is_bias else stacked, view, shape)
    elif first:
        # This is the layout of transformers 5, with outputs before inputs.
        yield Cut(stacked, whole, (len(whole), whole.shape[1:-1].numel(), whole.shape[-1]))
    else:
        *firsts, last = family.expert_names
        for number, expert in enumerate(whole):
            for projection, part in (
                _halves(model, firsts, expert) if is_first else [(last, expert)]
            ):
                yield _plain(f"{layer}.{number}.{projection}.weight", part)
