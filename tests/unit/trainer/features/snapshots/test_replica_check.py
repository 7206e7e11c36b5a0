"""Ranks notice if the optimizer state that they take for replicated is not."""

import pytest
import torch

from everstep.trainer.features.snapshots.replica_check import (
    NO_STATE_YET,
    difference_in,
    flags_for,
    samples_of,
)
from everstep.trainer.features.snapshots.training_state.optimizer_state import (
    OptimizerState,
    Owners,
)

ALL, NONE, FIRST, SECOND = slice(None), slice(0), slice(2), slice(2, None)


class MegatronOptimizer:
    is_stub_optimizer = False

    def __init__(self, optimizer):
        self.optimizer = optimizer


class LayerWise(MegatronOptimizer):
    def allgather_params(self):
        pass


@pytest.fixture(autouse=True)
def _without_process_group(monkeypatch):
    monkeypatch.setattr(torch.distributed, "get_rank", lambda: 0)


def ballot(
    rank, owned=ALL, updated=ALL, seed=0, noise=0.0, group="pp 0 tp 0", kind=MegatronOptimizer
):
    """The words of a rank whose optimizer has the `owned` parameters, after its first step."""
    model = torch.nn.Sequential(torch.nn.Linear(16, 16), torch.nn.Linear(16, 16))
    parameters = [*model.parameters()]
    adam = torch.optim.Adam(parameters[owned])
    random = torch.Generator().manual_seed(seed)
    for parameter in parameters[updated]:
        gradient, error = torch.randn(2, *parameter.shape, generator=random)
        parameter.grad = gradient * (1 + noise * error)
    adam.step()
    state = OptimizerState([model], kind(adam), Owners(group, rank, 2), Owners("experts"))
    ((name, held),) = state.replicated().items()
    return flags_for(name, held, samples_of(held.moments).values(), state)


@pytest.mark.parametrize("noise", [0.0, 2**-9])
def test_replicas_that_differ_at_most_by_rounding_are_copies(noise):
    for seed in range(20):
        words = ballot(0, seed=seed) + ballot(1, seed=seed, noise=noise)
        assert not difference_in(words) and NO_STATE_YET not in words


def test_model_parallel_ranks_are_not_compared():
    assert not difference_in(ballot(0) + ballot(0, owned=FIRST, seed=1, group="pp 0 tp 1"))


def test_megatrons_layer_wise_optimizer_claims_no_copies():
    words = ballot(0, FIRST, kind=LayerWise) + ballot(1, SECOND, kind=LayerWise)
    assert not difference_in(words) and NO_STATE_YET not in words


@pytest.mark.parametrize("what", ["owned", "updated"])
def test_parameters_or_moments_that_are_dealt_out_are_noticed(what):
    words = ballot(0, **{what: FIRST}) + ballot(1, **{what: SECOND})
    assert "different tensors on the data-parallel ranks of pp 0 tp 0" in difference_in(words)


def test_moments_of_each_replicas_own_gradients_are_noticed():
    assert "different values" in difference_in(ballot(0) + ballot(1, seed=1))


def test_the_check_is_repeated_after_a_skipped_update():
    words = ballot(0, updated=NONE) + ballot(1, updated=NONE)
    assert not difference_in(words) and NO_STATE_YET in words
