"""The assignment of tensors to buckets, and optimizer shards checked with numbered elements."""

from dataclasses import replace
from itertools import pairwise
from math import prod

import torch
from builders import model_shape, replica_layout
from dense import cut, run_of
from hypothesis import given, settings
from hypothesis import strategies as st

from benchmarks.lib.shapes import tensor_specs
from everstep.ntp.layout.atoms import KV_GROUP, MLP_COLUMN, VOCAB_ROW, TensorSpec, Update
from everstep.ntp.layout.model_metadata import EMBEDDING
from everstep.ntp.layout.optimizer_shards import OptimizerShard
from everstep.ntp.layout.stages import stage_chunks, stage_specs
from everstep.ntp.uneven.layout.buckets import (
    in_backward_order,
    local_boxes,
    owned_atoms,
    part_boxes,
    part_elements,
    plan_buckets,
)

PROPERTY = settings(derandomize=True, max_examples=50)
ATOMS = 7
SHAPE = model_shape(heads=ATOMS, kv_groups=ATOMS, ffn=ATOMS, vocab=ATOMS)


@st.composite
def tensors(draw, updates=(Update.GRADIENT,)):
    """Tensors with their atoms in any dimension. Some are the blocks of one parameter."""
    found = []
    for number in range(draw(st.integers(1, 6))):
        axis, update = (
            draw(st.sampled_from([None, KV_GROUP, MLP_COLUMN, VOCAB_ROW])),
            draw(st.sampled_from(updates)),
        )
        for block in draw(st.sampled_from([[""], [""], ["#0", "#1"]])):
            shape = draw(st.lists(st.integers(1, 9), min_size=1, max_size=3))
            dim = draw(st.integers(0, len(shape) - 1)) if axis else -1
            shape[dim] = ATOMS
            found.append(TensorSpec(f"{number}{block}", axis, tuple(shape), dim, update=update))
    return found


@st.composite
def replicas(draw):
    base = draw(st.integers(1, 4))
    return replica_layout(
        SHAPE, base, tuple(sorted(draw(st.sets(st.integers(0, base - 1), min_size=1))))
    )


def numbered(spec):
    return torch.arange(prod(spec.shape)).view(spec.shape)


def within(tensor, start, shape):
    return tensor[
        tuple(slice(first, first + size) for first, size in zip(start, shape, strict=True))
    ]


@PROPERTY
@given(tensors(list(Update)), st.integers(1, 300))
def test_every_parameter_is_in_one_bucket_with_its_like(specs, elements):
    buckets = plan_buckets(specs, 2, elements)
    assert sorted((spec for each in buckets for spec in each), key=specs.index) == specs
    names = [name for each in buckets for name in {spec.parameter for spec in each}]
    assert len(names) == len(set(names))
    for bucket in buckets:
        assert len({(spec.axis is None, spec.update) for spec in bucket}) == 1
        assert list(bucket) == sorted(bucket, key=specs.index)


@PROPERTY
@given(tensors(), st.integers(1, 300))
def test_a_bucket_is_closed_as_soon_as_it_is_full_at_full_degree(specs, elements):
    def size(some):
        return sum(prod(spec.shape) // (2 if spec.axis else 1) for spec in some)

    buckets = plan_buckets(specs, 2, elements)
    for bucket in buckets:
        assert size(spec for spec in bucket if spec.parameter != bucket[0].parameter) < elements
    for bucket, after in pairwise(buckets):
        assert size(bucket) >= elements or (bucket[0].axis is None) != (after[0].axis is None)


def test_buckets_are_reduced_as_backward_completes_them_and_counters_last():
    bias = TensorSpec("bias", None, (4,), -1, update=Update.EXPERT_BIAS)
    norm = TensorSpec("norm", None, (4,), -1)
    first, last = (TensorSpec(name, KV_GROUP, (4, 4), 0) for name in ("first", "last"))
    # In the last stage, a tied embedding follows the layers.
    tied = TensorSpec(EMBEDDING, MLP_COLUMN, (4, 4), 0)
    specs = [first, norm, last, tied, bias]
    found = in_backward_order(plan_buckets(specs, 1, 1), specs)
    assert found == [(last,), (norm,), (first,), (tied,), (bias,)]


def test_a_tied_embedding_is_alone_in_its_bucket_in_both_stages():
    model = replace(SHAPE, tied=True).measured
    for stage in range(2):
        buckets = plan_buckets(stage_specs(model, stage_chunks(2, 2, stage, 1), False), 2, 1 << 20)
        assert [EMBEDDING] in [[spec.name for spec in each] for each in buckets]


@PROPERTY
@given(tensors(), replicas(), st.data())
def test_the_boxes_of_a_run_have_its_elements_once_in_both_tensors(specs, replica, data):
    spec, slot = specs[0], data.draw(st.sampled_from(replica.active))
    local = cut(spec, replica, slot, numbered(spec))
    elements = range(*sorted(data.draw(st.integers(0, local.numel())) for _ in range(2)))
    found = []
    for box, start in local_boxes(spec, owned_atoms(spec, replica.shards, slot), elements):
        values = within(numbered(spec), box.start, box.shape)
        assert values.numel() and torch.equal(values, within(local, start, box.shape))
        found += values.flatten().tolist()
    assert sorted(found) == sorted(run_of(local, elements).tolist())


@PROPERTY
@given(tensors(), replicas(), st.integers(1, 300), st.integers(1, 7))
def test_the_shards_of_a_replica_have_each_element_once(specs, replica, elements, count):
    buckets = plan_buckets(specs, replica.shards.tp_base, elements)
    held = {spec.name: torch.zeros(spec.shape) for spec in specs}
    for slot in replica.active:
        # The last one is a guest's, and adds nothing but the replicated tensors.
        for number in range(count + 1):
            for name, boxes in part_boxes(
                buckets, replica.shards, slot, OptimizerShard(number, count)
            ).items():
                for box in boxes:
                    within(held[name], box.start, box.shape).add_(1)
    for spec in specs:
        assert (held[spec.name] == (1 if spec.axis else replica.degree * (count + 1))).all()


def test_shards_differ_by_no_more_than_the_padding():
    shape = model_shape(hidden=64, ffn=301, vocab=1000)
    shards = replica_layout(shape, 3, (0, 2)).shards
    bucket = max(
        plan_buckets(tensor_specs(shape), 3, 1 << 20), key=lambda e: len(e) * bool(e[0].axis)
    )
    for count in (2, 3, 7):
        parts = (
            part_elements(bucket, shards, 2, OptimizerShard(number, count))
            for number in range(count)
        )
        sizes = [sum(map(len, each.values())) for each in parts]
        assert max(sizes) - min(sizes) <= 64 * len(bucket) + 128 * count < min(sizes)
