"""Initial weights: normal, independent, and the same however they are cut."""

from statistics import NormalDist

import pytest
import torch
from builders import model_shape, replica_layout
from xxhash import xxh3_64_intdigest

from benchmarks.lib.shapes import tensor_specs
from everstep.ntp.layout.model_metadata import EMBEDDING
from everstep.ntp.uneven.model import windows
from everstep.trainer.own_loop.step.initial_weights import initialize
from everstep.trainer.own_loop.step.shard_state import ShardState


def drawn(shape, layout=None, slot=0, seed=7, dtype=torch.float64):
    layout = layout or replica_layout(shape)
    state = ShardState(tensor_specs(shape), layout, slot, dtype, torch.device("cpu"))
    initialize(state, seed, 1.0, shape.layers)
    shards = state.shards
    return state, {each.spec.name: shards.tensor(state.master, each) for each in shards.placements}


def by_hand(name, seed, index):
    bits = (xxh3_64_intdigest(name.encode(), seed) // 2 + index * 0x9E3779B97F4A7C15) % 2**64
    bits = (bits ^ bits >> 30) * 0xBF58476D1CE4E5B9 % 2**64
    bits = (bits ^ bits >> 27) * 0x94D049BB133111EB % 2**64
    a, b = (NormalDist().inv_cdf((each + 0.5) / 2**16) for each in divmod(bits >> 32, 2**16))
    return (3 * round(a * 2**22) + 4 * round(b * 2**22)) * (1 / (5 * 2**22))


@pytest.mark.parametrize("seed", [0, 2**63 - 1])
def test_each_element_follows_from_seed_name_and_index(seed):
    _, tensors = drawn(model_shape(), seed=seed)
    for name in (EMBEDDING, next(name for name in tensors if "fc1" in name)):
        values = tensors[name].flatten().tolist()
        assert values == [by_hand(name, seed, index) for index in range(len(values))]


@pytest.mark.parametrize("experts", [{}, {"experts": 5, "expert_ffn": 3, "top_k": 2}])
def test_a_slot_draws_its_part_of_the_whole(experts, monkeypatch):
    shape = model_shape(bias=not experts, **experts)
    _, whole = drawn(shape)
    monkeypatch.setattr(windows, "CACHED", 37)
    for slot in (1, 2):
        layout = replica_layout(shape, 3, (1, 2))
        state, own = drawn(shape, layout, slot, dtype=torch.float32)
        for spec in state.specs:
            assert torch.equal(own[spec.name], state.local_part(spec, whole[spec.name]).float())


def test_a_million_numbers_are_normal_and_independent():
    shape = model_shape(layers=1, hidden=1024, vocab=1024)
    matrix, other = (drawn(shape, seed=seed)[1][EMBEDDING] for seed in (7, 8))
    shares = torch.special.ndtr(matrix.flatten().sort().values)
    # Kolmogorov and Smirnov's bound for one sample in a thousand.
    assert (shares - torch.linspace(0, 1, len(shares))).abs().max() < 1.95 / 1024
    assert matrix.std() == pytest.approx(1, abs=0.003) and matrix.abs().max() > 4.4
    for neighbour in (other, matrix.roll(1, 0), matrix.roll(1, 1)):
        assert (matrix * neighbour).mean().abs() < 4 / 1024
    # Any structure would stand out of the singular values of a random matrix.
    assert torch.linalg.matrix_norm(matrix, 2) == pytest.approx(2 * 32, rel=0.02)
