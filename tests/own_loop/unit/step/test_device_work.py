"""A slot's GPU memory beyond its state, and its number of kernel launches, are bounded."""

import pytest
import torch
from builders import model_shape, replica_layout

from benchmarks.lib.shapes import tensor_specs
from everstep.ntp.uneven.model.attention import CausalAttention
from everstep.ntp.uneven.model.windows import CACHED, square_norm
from everstep.trainer.own_loop.checkpoint.chunk_digest import chunk_digest, chunk_keys
from everstep.trainer.own_loop.gpu_check.watched import covered
from everstep.trainer.own_loop.model.provider import definition_of
from everstep.trainer.own_loop.step.initial_weights import initialize
from everstep.trainer.own_loop.step.shard_state import ShardState
from tests.own_loop.unit.step.counting import Counted


def digest_weights(state: ShardState) -> None:
    """Compute the digest of each tensor, without reading it on the host."""
    for placement in state.shards.placements:
        values = state.shards.tensor(state.master, placement)
        chunk_digest(values, chunk_keys(placement.spec, state.shards.atoms(placement.spec), values))


@pytest.mark.parametrize(
    ("work", "megabytes", "launches"),
    [
        (digest_weights, 140, 300),
        (lambda state: initialize(state, 1, 0.02, 1), 420, 1500),
    ],
)
def test_a_billion_parameters_take_windows(work, megabytes, launches):
    shape = model_shape(layers=1, hidden=4096, vocab=122_000)
    meta = torch.device("meta")
    state = ShardState(tensor_specs(shape), replica_layout(shape), 0, torch.float32, meta)
    with Counted() as counted:
        work(state)
    assert 100e6 < counted.peak_bytes < megabytes * 1e6 and counted.launches < launches


def test_windows_of_a_norm_add_up_beyond_float32():
    values = torch.full((2 * CACHED + 3,), 2.0**100)
    assert square_norm([values, values[:0]]) == pytest.approx(len(values) * 2.0**200, rel=1e-14)


@pytest.mark.parametrize("groups", [2, 6])
def test_attention_is_that_of_the_formula_without_its_scores(groups):
    given = [torch.randn(256, 2, heads, 4, dtype=torch.float64) for heads in (6, groups, groups)]
    query, key, value = (each.requires_grad_() for each in given)
    with Counted() as counted:
        found = CausalAttention(definition_of(model_shape().request).config, 1)(
            query, key, value, None
        )
        gradients = torch.autograd.grad(found.square().sum(), given)
    group_of = torch.arange(6) * groups // 6
    scores = torch.einsum("qbhc,kbhc->bhqk", query, key[:, :, group_of]) / 2
    weights = scores.masked_fill(torch.ones(256, 256).triu(1).bool(), -torch.inf).softmax(-1)
    wanted = torch.einsum("bhqk,kbhc->qbhc", weights, value[:, :, group_of]).flatten(2)
    torch.testing.assert_close(found, wanted)
    torch.testing.assert_close(gradients, torch.autograd.grad(wanted.square().sum(), given))
    assert counted.peak_bytes < scores.nbytes / 4


def test_kernels_side_by_side_count_once():
    assert covered([(5, 9), (0, 3), (1, 2), (2, 4)]) == 8
