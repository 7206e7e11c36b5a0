"""Only equal inputs with different outputs of deterministic kernels prove a GPU wrong."""

from functools import partial
from types import SimpleNamespace

import pytest
import torch
from torch import nn

from everstep.trainer.features.numerics.recomputation.feature import EQUAL_RUNS, Determinism
from everstep.trainer.features.numerics.recomputation.pieces import pieces_of
from everstep.trainer.features.numerics.recomputation.runs import Runs

NORM = nn.LayerNorm(8)


def runs_of(first, second, *, spoil=False, module=NORM):
    """Run a piece twice, as a recomputation does, with a flipped bit in the second result."""

    def flip(_, args, output):
        if spoil and torch.is_grad_enabled():
            output.data.view(torch.int32)[1, 0, 2] ^= 1

    runs = Runs()
    with module.register_forward_hook(flip), module.register_forward_hook(runs, with_kwargs=True):
        with torch.no_grad():
            module(first)
            module(first + 1)
        module(second)
        module(second + 1)
    return runs.found


def after_equal_runs(count):
    determinism = Determinism()
    for _ in range(count):
        values = torch.randn(4, 2, 8)
        assert not determinism.is_proof("norm", *runs_of(values, values))
    return determinism


def test_one_bit_is_a_proof_once_the_kernels_have_shown_that_they_are_deterministic():
    values = torch.randn(4, 2, 8)
    assert after_equal_runs(EQUAL_RUNS).is_proof("norm", *runs_of(values, values, spoil=True))


def test_kernels_that_vary_early_never_give_a_proof_and_are_named_once(capsys):
    determinism, values = after_equal_runs(EQUAL_RUNS - 1), torch.randn(4, 2, 8)
    for spoil in True, *[False] * EQUAL_RUNS, True:
        assert not determinism.is_proof("norm", *runs_of(values, values, spoil=spoil))
    assert capsys.readouterr().out.count("Stopped comparing norm") == 1


@pytest.mark.parametrize(("role", "length"), [("norm", 5), ("attention", 4)])
def test_other_kernels_must_show_it_themselves(role, length):
    values = torch.randn(length, 2, 8)
    assert not after_equal_runs(EQUAL_RUNS).is_proof(role, *runs_of(values, values, spoil=True))


@pytest.mark.parametrize("dimension", [0, 2])
def test_inputs_whose_changes_cancel_in_one_direction_prove_nothing(dimension):
    values = torch.randn(4, 2, 8)
    runs = runs_of(values, values.flip(dimension), spoil=True)
    assert not after_equal_runs(EQUAL_RUNS).is_proof("norm", *runs)


def test_other_random_numbers_prove_nothing():
    values = torch.randn(4, 2, 8)
    first, second = runs_of(values, values, spoil=True)
    second = second._replace(chance=[b"drawn anew"])
    assert not after_equal_runs(EQUAL_RUNS).is_proof("norm", first, second)


def test_weights_count_as_inputs():
    norm, values, runs = nn.LayerNorm(8), torch.randn(4, 2, 8), Runs()
    norm.register_forward_hook(runs, with_kwargs=True)
    with torch.no_grad():
        norm(values)
        norm.weight.mul_(2)
    norm(values)
    assert not after_equal_runs(EQUAL_RUNS).is_proof("norm", *runs.found)


@pytest.mark.parametrize(
    ("named", "count"),
    [
        ({"attn_mask_type": "causal", "packed_seq_params": None}, 2),
        ({"attn_mask_type": "padding_causal"}, 0),
        ({"packed_seq_params": object()}, 0),
    ],
)
def test_attention_with_padding_or_packed_sequences_is_left_alone(named, count):
    runs, values = Runs(), torch.ones(4, 2, 8)
    for is_recomputed in False, True:
        with torch.set_grad_enabled(is_recomputed):
            runs(nn.Module(), (values,), named, values)
    assert len(runs.found) == count and runs.has_run_without_gradients


class DotProductAttention(nn.Module):
    def __init__(self, **settings):
        super().__init__()
        stock = {"recompute_granularity": "full", "context_parallel_size": 1}
        self.config = SimpleNamespace(**stock | settings)


@pytest.mark.parametrize(
    ("settings", "roles"),
    [
        ({}, ["core", "norm"]),
        ({"context_parallel_size": 2}, ["norm"]),
        ({"fp8_dot_product_attention": True}, ["norm"]),
        ({"recompute_granularity": None}, []),
        ({"cuda_graph_impl": "local"}, []),
    ],
)
def test_only_pieces_that_depend_on_nothing_but_their_inputs_are_compared(settings, roles):
    patched = nn.LayerNorm(8)
    patched.forward = partial(lambda values: values + torch.rand(()))
    core = DotProductAttention(**settings)
    model = nn.ModuleDict({"core": core, "norm": nn.LayerNorm(8), "patched": patched})
    assert [it.role for it in pieces_of([model])] == roles
