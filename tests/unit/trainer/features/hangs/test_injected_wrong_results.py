"""Injected wrong results strike once, always or by chance, in the loss or only in the gradients."""

import math
import random
import sys
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest
import torch
import yaml

from everstep.elastic.faults.faults_file import dump_faults
from everstep.elastic.faults.parsing import fault_of
from everstep.elastic.faults.schema import FaultsError
from everstep.ntp.layout.coordinate import Coordinate
from everstep.trainer.base.assignment import Gpu
from everstep.trainer.features.hangs import faults
from everstep.trainer.features.hangs.probes import fault_points

ENTRY = {"at_step": 3, "target": {"replica": 0, "slot": 0}, "kind": "spike"}


@pytest.fixture(autouse=True)
def without_a_job(monkeypatch):
    monkeypatch.setattr(faults, "StorageFaults", MagicMock())
    monkeypatch.setattr(fault_points, "library", MagicMock())
    monkeypatch.setattr(torch.cuda, "is_current_stream_capturing", lambda: False)


def spike(**args):
    return fault_of(1, ENTRY | {"args": {"factor": 8} | args})


def rank_with(fault, generation=1):
    assignment = MagicMock(place=Coordinate(0, 0, 0))
    assignment.plan.generation = generation
    return faults.RankFaults(Gpu("0", (fault,)), assignment, MagicMock())


def struck(rank, step=3):
    return [number for number in range(1000) if rank.output_factor(step) != 1]


def test_without_a_probability_a_fault_strikes_once_or_always():
    assert struck(rank_with(spike())) == [0]
    assert len(struck(rank_with(spike(persistent=True)))) == 1000


def test_a_probability_holds_from_the_faults_step_until_it_is_healed():
    entry = ENTRY | {"kind": "nan_loss", "heal_at_step": 9, "args": {"probability": 0.1}}
    rank = rank_with(fault_of(1, entry))
    counts = [len(struck(rank, step)) for step in (2, 3, 8, 9)]
    assert counts == pytest.approx([0, 100, 100, 0], rel=0.3)


def test_draws_are_seeded_but_differ_in_a_rerun_and_in_a_new_plan():
    before = random.getstate(), torch.get_rng_state().tolist()
    fault = spike(probability=0.1)
    rank = rank_with(fault)
    first = struck(rank)

    assert struck(rank_with(fault)) == first
    assert struck(rank) != first
    assert struck(rank_with(fault, generation=2)) != first
    assert struck(rank_with(spike(probability=0.1, seed=1))) != first
    assert (random.getstate(), torch.get_rng_state().tolist()) == before


def test_no_draw_is_captured_in_a_cuda_graph(monkeypatch):
    monkeypatch.setattr(torch.cuda, "is_current_stream_capturing", lambda: True)
    assert not struck(rank_with(spike(probability=0.9)))


class Wrapper(torch.nn.Module):
    def __init__(self, module):
        super().__init__()
        self.module = module

    def forward(self, *inputs):
        return self.module(*inputs)


def forward_pass(fault, model, forward_step):
    points = fault_points.FaultPoints(rank_with(fault), 3, lambda: None)
    schedule = points.in_schedule(lambda forward_step_func: forward_step_func(None, model), 3)
    return schedule(forward_step_func=forward_step)


@pytest.mark.parametrize(("gradients_only", "loss"), [(True, 2), (False, 16)])
def test_a_fault_spoils_the_output_or_the_gradients_inside_the_model(gradients_only, loss):
    weight, seen = torch.ones((), requires_grad=True), []

    def forward_step(_, model):
        output = model(2 * weight)
        seen.append(output.item())
        output.register_hook(lambda gradient: seen.append(gradient.item()))
        return output

    model = Wrapper(torch.nn.Identity())
    forward_pass(spike(gradients_only=gradients_only), model, forward_step).backward()

    assert (seen, weight.grad.item()) == ([loss, 1], 16)
    assert not model.module._forward_hooks


def test_a_fault_spoils_the_first_of_several_outputs():
    outputs = torch.ones(()), torch.ones(())
    assert forward_pass(spike(), torch.nn.Identity(), lambda _, model: model(outputs)) == (8, 1)


def flips(**args):
    return fault_of(1, ENTRY | {"kind": "bitflip", "args": args})


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float32])
def test_a_bitflip_with_a_probability_spoils_products_below_their_check(monkeypatch, dtype):
    def checked():
        seen.append(checked.kernel()[0].tolist())

    seen, checked.kernel = [], lambda: [torch.ones(2, dtype=dtype)]
    extension = SimpleNamespace(generic_gemm=checked)
    monkeypatch.setitem(sys.modules, "transformer_engine_torch", extension)
    points = fault_points.FaultPoints(rank_with(flips(probability=1)), 2, lambda: None)
    for step in 2, 3, 4:
        points.in_schedule(lambda forward_step_func: checked(), step)(forward_step_func=checked)
    checked()

    assert seen == [[1, 1], [1 / 16, 1], [1 / 16, 1], [1, 1]]


def test_a_bitflip_spoils_either_a_weight_or_products():
    weight = torch.ones(1)
    rank_with(flips(probability=1)).flip_bit(3, lambda: weight)
    assert weight == 1

    rank = rank_with(flips(bit=31))
    assert rank.product_spoiler(3) is None
    rank.flip_bit(3, lambda: weight)
    assert weight == -1


def test_a_bitflip_with_a_probability_has_no_state():
    with pytest.raises(FaultsError, match="Omit the state"):
        flips(probability=0.1, state="product")


def test_the_arguments_of_a_command_line_reach_the_ranks():
    fault = spike(factor="1e20", probability="1e-5", seed="7", gradients_only="true")
    assert fault == spike(factor=1e20, probability=1e-5, seed=7, gradients_only=True)
    assert fault_of(1, yaml.safe_load(dump_faults([fault]))[0]) == fault


@pytest.mark.parametrize(
    ("args", "message"),
    [
        *(({"probability": it}, "above 0, and at most 1") for it in (0, 5, "1%", True, math.nan)),
        *(({"factor": it}, "at most 1e30") for it in (math.inf, math.nan)),
        ({"probability": 0.5, "persistent": False}, "Omit persistent"),
        ({"seed": 0}, "Add probability"),
    ],
)
def test_impossible_arguments_are_refused(args, message):
    with pytest.raises(FaultsError, match=message):
        spike(**args)
