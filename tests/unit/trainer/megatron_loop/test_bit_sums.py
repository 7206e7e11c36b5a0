"""The sums of an optimizer's state show every flipped bit, and take no edit for one."""

import random
import weakref

import pytest
import torch

from everstep.trainer.emulator import bit_sums as emulated
from everstep.trainer.megatron_loop.adapter.sums.bit_sums import (
    CHUNK,
    EDITED_STEPS,
    Changes,
    Flip,
    Layout,
)
from everstep.trainer.megatron_loop.adapter.sums.feature import MOST_MOVES, OptimizerSums

SHAPES = (64,), (1,), (0,), (7, 33), (CHUNK,), (2, CHUNK + 5)


class State:
    """Small and large tensors, which are checked as a rank would."""

    def __init__(self, dtype=torch.float32):
        torch.manual_seed(0)
        self.tensors = [torch.randn(shape).to(dtype) for shape in SHAPES]
        self.sums = OptimizerSums(lambda: self.tensors, "cpu")
        self.sums.renew()
        self._changes = Changes()

    def check(self, step=0):
        summed = self.sums.again()
        return summed and self._changes.flip_in(*summed, step)


@pytest.fixture(autouse=True)
def emulated_kernel(monkeypatch):
    monkeypatch.setattr(Layout, "launch", emulated.launch)


def flip(tensor, element, bit):
    byte, place = divmod(bit, 8)
    tensor.data.view(-1).view(torch.uint8)[element * tensor.itemsize + byte] ^= 1 << place


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.int8])
def test_every_bit_of_every_tensor_is_found(dtype):
    state, chance = State(dtype), random.Random(0)
    for tensor in filter(torch.numel, state.tensors):
        for bit in range(8 * tensor.itemsize):
            element = chance.choice([0, chance.randrange(tensor.numel()), tensor.numel() - 1])
            flip(tensor, element, bit)
            assert state.check() == Flip(dtype, bit)
    assert state.check() is None


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_a_change_of_several_bits_in_one_element_is_no_flip(dtype):
    state, chance = State(dtype), random.Random(0)
    tensor = state.tensors[4]
    for number, element in enumerate((0, *chance.sample(range(CHUNK), 30), CHUNK - 1)):
        for bit in 0, 5, 8 * tensor.itemsize - 2, 8 * tensor.itemsize - 1:
            flip(tensor, element, bit)
        assert state.check(2 * EDITED_STEPS * number) is None


@pytest.mark.parametrize(
    ("number", "edit"),
    [
        (1, lambda it: it.data.mul_(0.9)),
        (0, lambda it: it[5].mul_(0.9)),
        (4, lambda it: it.data.clamp_(max=it.max() - 0.01)),
        (0, lambda it: it.data[4:6].mul_(0.9)),
        (3, lambda it: it.data[2].zero_()),
        (4, lambda it: it.data.mul_(2)),
        (5, lambda it: it.data.clamp_(-3, 3)),
    ],
)
def test_an_edit_of_a_scalar_or_of_a_few_elements_is_no_flip(number, edit):
    state = State()
    edit(state.tensors[number])
    assert state.check() is None


def test_a_tensor_that_is_listed_twice_shows_one_flip():
    state = State()
    state.tensors.append(state.tensors[0])
    state.sums.renew()
    flip(state.tensors[0], 3, 25)
    assert state.check() == Flip(torch.float32, 25)


@pytest.mark.parametrize("number", [0, 3, 4, 5])
@pytest.mark.parametrize(
    "edit",
    [
        lambda it: it.data.mul_(2),
        lambda it: it.data.neg_(),
        lambda it: it.data.zero_(),
        lambda it: it.data.view(-1)[:32].mul_(2),
        lambda it: it.data.view(-1)[5].mul_(0.9),
        lambda it: it.data.copy_(it.bfloat16()),
        lambda it: it.view(-1)[5].mul_(2),
        lambda it: it.detach().view(-1)[5].neg_(),
    ],
)
def test_an_edit_is_no_flip(edit, number):
    state = State()
    edit(state.tensors[number])
    assert state.check() is None


def test_an_edited_tensor_is_the_scripts_for_a_while_and_the_others_stay_checked():
    state = State()
    edited, other = state.tensors[0], state.tensors[4]
    edited.data[0] = 0.3
    assert state.check(1) is None
    flip(edited, 0, 2)
    flip(other, 0, 27)
    assert state.check(2) == Flip(torch.float32, 27)
    flip(edited, 0, 2)
    assert state.check(3 + EDITED_STEPS) == Flip(torch.float32, 2)


def test_offloaded_tensors_are_neither_read_nor_kept_alive():
    state = State()
    replaced = weakref.ref(state.tensors[4])
    state.tensors[4] = state.tensors[4].clone()
    assert replaced() is None
    assert state.sums.again() is None
    state.sums.renew()
    state.tensors[5].untyped_storage().resize_(0)
    assert state.sums.again() is None
    state.sums.renew()
    flip(state.tensors[0], 0, 9)
    assert state.check() == Flip(torch.float32, 9)


def test_a_lack_of_memory_only_skips_a_check(monkeypatch):
    def fail(*_):
        raise torch.OutOfMemoryError

    state = State()
    with monkeypatch.context() as patch:
        patch.setattr(Layout, "sum", fail)
        assert state.sums.again() is None
        state.sums.renew()
    assert state.sums.again() is None
    state.sums.renew()
    assert state.sums.again() is not None


def test_a_state_that_keeps_moving_is_left_alone_with_one_message(capsys):
    state = State()
    for _ in range(MOST_MOVES):
        state.tensors[0] = state.tensors[0].clone()
        assert state.sums.again() is None
        state.sums.renew()
    assert state.sums.again() is None
    assert capsys.readouterr().out.count("moves between updates") == 1


def test_a_job_without_a_compiler_is_warned_once(monkeypatch, capsys):
    def fail(*_):
        raise RuntimeError("Failed to find C compiler")

    monkeypatch.setattr(Layout, "launch", fail)
    state = State()
    state.sums.renew()
    assert state.sums.again() is None
    assert capsys.readouterr().out.count("Failed to find C compiler") == 1
