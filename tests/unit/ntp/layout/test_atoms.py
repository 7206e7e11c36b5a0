"""Atoms: the tensors of one concrete model, by name, shape and total."""

from dataclasses import replace

import msgspec
from builders import model_shape

from benchmarks.lib.shapes import atom_counts, tensor_specs
from everstep.ntp.layout.atoms import (
    EXPERT,
    KV_GROUP,
    MLP_COLUMN,
    USUAL_AXES,
    VOCAB_ROW,
    AtomCounts,
    AtomSizes,
    TensorSpec,
    atom_elements_by_axis,
    total_sizes,
)

LLAMA = model_shape()
GPT = replace(LLAMA, gated=False, bias=True, tied=True, norm_bias=True, qk_norm=True)


def test_one_atom_of_each_axis() -> None:
    sizes = atom_elements_by_axis(tensor_specs(LLAMA))
    # Two layers; a KV group is two q heads, k and v rows, and two heads' columns of proj.
    assert sizes == AtomSizes(
        kv_group=2 * (4 * 4 * 16 + 16 * 2 * 4),
        mlp_column=2 * (2 * 16 + 16),
        vocab_row=2 * 16,
        replicated=2 * 2 * 16 + 16,
    )
    assert sizes.of(None) == sizes.replicated
    assert atom_counts(LLAMA) == AtomCounts(3, 20, 50)


def test_a_model_has_the_axes_on_which_it_has_atoms() -> None:
    assert AtomCounts(4, 16, 20).axes == (KV_GROUP, MLP_COLUMN, VOCAB_ROW)
    assert AtomCounts(4, 0, 20, 8).axes == (KV_GROUP, VOCAB_ROW, EXPERT)
    assert AtomCounts(4, 16, 20, 8).axes == tuple(USUAL_AXES)
    assert [AtomCounts(1, 2, 3, 4).of(axis) for axis in USUAL_AXES] == [1, 2, 3, 4]


def test_an_expert_is_an_atom() -> None:
    # 6 experts of 20 columns: gate and up, and down; the router is replicated.
    specs = (
        TensorSpec("experts.linear_fc1.weight", EXPERT, (6, 2, 20, 16), 0),
        TensorSpec("experts.linear_fc2.weight", EXPERT, (6, 16, 20), 0),
        TensorSpec("router.weight", None, (6, 16), -1),
    )
    sizes = atom_elements_by_axis(specs)
    assert sizes == AtomSizes(0, 0, 0, replicated=96, expert=3 * 20 * 16)
    assert [sizes.of(axis) for axis in USUAL_AXES] == [0, 0, 0, 960]


def test_local_shapes_keep_the_interleaved_dimensions() -> None:
    specs = {spec.name: spec for spec in tensor_specs(replace(LLAMA, bias=True))}
    layer = "decoder.layers.1"
    gate_up = specs[f"{layer}.mlp.linear_fc1.weight"]
    assert gate_up.local_shape(7) == (2, 7, 16)
    assert gate_up.elements(7) == 7 * gate_up.atom_elements == 224
    assert specs[f"{layer}.self_attention.linear_qkv.bias"].local_shape(2) == (2, 16)
    assert specs[f"{layer}.self_attention.linear_proj.weight"].local_shape(2) == (16, 2, 8)
    replicated = specs[f"{layer}.mlp.linear_fc2.bias"]
    assert (replicated.axis, replicated.atom_dim) == (None, -1)
    assert replicated.local_shape(5) == (16,)
    assert replicated.elements(5) == replicated.atom_elements == 16


def test_specs_survive_json() -> None:
    specs = tensor_specs(GPT)
    decoded = msgspec.json.decode(msgspec.json.encode(specs), type=tuple[TensorSpec, ...])
    assert decoded == specs


def test_further_axes_come_last_by_name() -> None:
    counts = AtomCounts.by_axis({"state": 5, VOCAB_ROW: 7, "gate": 3})
    assert {axis: counts.of(axis) for axis in counts.axes} == {VOCAB_ROW: 7, "gate": 3, "state": 5}
    assert counts.axes == (VOCAB_ROW, "gate", "state")
    sizes = atom_elements_by_axis((TensorSpec("a", "gate", (3, 4), 0),))
    assert total_sizes([sizes, sizes]).of("gate") == 8
