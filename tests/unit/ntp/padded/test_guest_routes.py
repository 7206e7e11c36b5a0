"""Blocks that two sides describe on their own must meet in each element exactly once."""

from itertools import pairwise
from math import prod

import numpy as np
from hypothesis import given
from hypothesis import strategies as st

from everstep.ntp.layout.boxes import Box, boxes_of
from everstep.ntp.padded.guest_routes import Block, coverage_error, in_messages, overlaps
from everstep.ntp.padded.padding import Sizes, key_copies, padded

SHAPES = st.lists(st.integers(1, 5), min_size=1, max_size=3).map(tuple)


def origin_of(shape):
    return Box((0,) * len(shape), shape)


def ranks_of(data, shape):
    """The blocks of each rank, of a tensor that is flattened and cut anywhere."""
    cuts = data.draw(st.lists(st.integers(0, prod(shape)), max_size=3))
    shards = pairwise([0, *sorted(cuts), prod(shape)])
    return [[Block("w", box, shape) for box in boxes_of(shape, range(*each))] for each in shards]


@given(SHAPES, st.integers(-3, 130), st.integers(-3, 130))
def test_boxes_are_the_elements_of_a_flat_range_in_their_order(shape, start, stop):
    numbers = np.arange(prod(shape)).reshape(shape)
    boxes = list(boxes_of(shape, range(start, stop)))
    found = [n for box in boxes for n in numbers[box.slices_in(origin_of(shape))].flat]
    assert found == [n for n in range(prod(shape)) if start <= n < stop]
    assert len(boxes) < 2 * len(shape)


@given(SHAPES, st.integers(1, 30), st.data())
def test_a_padded_tensor_gets_each_real_element_once_and_keeps_its_zeros(shape, most, data):
    wider = tuple(size + data.draw(st.integers(0, 2)) for size in shape)
    wholes, guests = ranks_of(data, shape), ranks_of(data, wider)
    arrived = np.zeros(wider, int)
    for gives, takes in ((gives, takes) for gives in wholes for takes in guests):
        for message in in_messages(overlaps(gives, takes), most):
            assert sum(each.box.size for each in message) <= max(most, prod(shape[1:]))
            for each in message:
                assert each.box.common(gives[each.given].box) == each.box
                assert each.box.common(takes[each.taken].box) == each.box
                arrived[each.box.slices_in(origin_of(wider))] += 1
    assert (arrived[origin_of(shape).slices_in(origin_of(wider))] == 1).all()
    assert arrived.sum() == prod(shape)
    assert not any(coverage_error(takes, wholes, is_padded=True) for takes in guests)
    assert not any(coverage_error(takes, guests, is_padded=False) for takes in wholes)


def test_elements_that_come_twice_or_never_are_a_misfit():
    whole = Block("fc1", origin_of((4, 2)), (4, 2))
    half = whole._replace(box=origin_of((2, 2)))
    assert (
        coverage_error([whole], [[half]], is_padded=True)
        == "4 values would arrive for 8 elements of fc1"
    )
    assert coverage_error([whole], [[whole], [half]], is_padded=False).startswith("12 values")
    assert coverage_error([whole], [[whole._replace(name="fc2")]], is_padded=False).startswith(
        "0 values"
    )
    assert not coverage_error(
        [whole], [[whole], [half._replace(is_duplicate=True)]], is_padded=False
    )


def test_llama_70b_on_seven_of_eight_gpus_splits_its_query_groups():
    whole = Sizes(tensor=8, heads=64, query_groups=8, ffn=28672, sequence=8192)
    assert key_copies(whole, 7) == 4
    assert padded(whole, 7) == Sizes(7, 70, 35, 28672, 8288)
    assert padded(whole, 4) == Sizes(4, 64, 8, 28672, 8192)


@given(
    st.sampled_from([1, 2, 4, 8]),
    st.sampled_from([1, 2, 4, 8]),
    st.sampled_from([1, 2, 8]),
    st.integers(1, 6),
    st.data(),
)
def test_megatron_can_divide_the_padded_sizes(tensor, expert_tensor, groups, replicas, data):
    whole = Sizes(tensor, 16, groups, 1000, 2048, 8, 512, 256, 2, expert_tensor)
    degree = data.draw(st.integers(1, tensor))
    own = padded(whole, degree, replicas)
    assert not any(size % degree for size in (own.heads, own.ffn, own.sequence, own.shared_ffn))
    assert own.query_groups % degree == 0 or degree == tensor
    assert own.heads // own.query_groups * key_copies(whole, degree) == 16 // groups
    assert own.expert_parallel * own.expert_tensor == degree * replicas
    assert own.experts % own.expert_parallel == own.expert_ffn % own.expert_tensor == 0
    assert own.expert_parallel > 1 or own.expert_tensor == degree
    assert own.heads >= 16 and own.ffn >= 1000 and own.experts >= 8 and own.expert_ffn >= 512


@given(st.sampled_from([16, 32, 128]), st.integers(1, 40), st.integers(1, 8))
def test_padded_shards_keep_the_alignment_of_fp8(alignment, blocks, degree):
    size = 8 * blocks * alignment
    own = padded(Sizes(8, 16, 8, size, size, 8, size, size, 1, 8, alignment), degree)
    for it in own.ffn, own.sequence, own.expert_ffn, own.shared_ffn:
        assert it % (degree * alignment) == 0 and it >= size
