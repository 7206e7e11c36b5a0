"""The sums of an optimizer's state show every flipped bit, and take no edit for one."""

import random
import weakref

import pytest
import torch

from everstep.trainer.features.numerics.sums import bit_sums, feature
from everstep.trainer.features.numerics.sums.bit_sums import (
    CHUNK,
    EDITED_STEPS,
    WATCHED,
    Changes,
    Flip,
    Layout,
)
from everstep.trainer.features.numerics.sums.feature import MOST_MOVES, OptimizerSums
from everstep.trainer.hooks.wrapping import wrap
from everstep.trainer.tools.emulator import bit_sums as emulated

SHAPES = (64,), (1,), (0,), (7, 33), (CHUNK,), (2, CHUNK + 5)


class State:
    """Small and large tensors, which are checked as a rank would."""

    def __init__(self, dtype=torch.float32, shapes=SHAPES):
        torch.manual_seed(0)
        self.tensors = [torch.randn(shape).to(dtype) for shape in shapes]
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
    assert "moves between updates" in state.sums.why_off


def test_a_job_without_a_compiler_is_warned_once(monkeypatch, capsys):
    def fail(*_):
        raise RuntimeError("Failed to find C compiler")

    monkeypatch.setattr(Layout, "launch", fail)
    state = State()
    state.sums.renew()
    assert state.sums.again() is None
    assert capsys.readouterr().out.count("Failed to find C compiler") == 1
    assert "needs Triton and a C compiler" in state.sums.why_off


PARTS = 3


@pytest.fixture
def many(monkeypatch):
    """A state with more tensors than are watched, in the second step of a round."""
    monkeypatch.setattr(feature, "unmappings", lambda: 0)
    state = State(shapes=[(4,)] * PARTS * WATCHED)
    # Rounds also begin with the renewals whose number is a power of two.
    for _ in range(16):
        state.sums.renew()
    return state


def test_each_step_of_a_round_reads_only_its_own_tensors(many, monkeypatch):
    read = []

    def places_of(tensors, plain=bit_sums.places_of):
        read.append(len(tensors))
        return plain(tensors)

    for module in bit_sums, feature:
        monkeypatch.setattr(module, "places_of", places_of)
    many.check()
    many.sums.renew()
    many.check()
    assert read == [WATCHED] * 3


def test_after_fused_updates_a_flip_in_any_tensor_is_found_at_once(many):
    for number in range(0, len(many.tensors), 37):
        for tensor in many.tensors:
            tensor.data.add_(1)
        many.sums.renew()
        flip(many.tensors[number], 1, 7)
        assert many.check() == Flip(torch.float32, 7)


def test_after_counted_updates_each_tensor_shows_a_flip_once_per_round(many):
    for number in 0, WATCHED, -1:
        found = []
        for _ in range(PARTS):
            torch._foreach_add_(many.tensors, 1)
            many.sums.renew()
            flip(many.tensors[number], 1, 7)
            found.append(many.check())
        # The first step of a round reads all versions after the update.
        assert Flip(torch.float32, 7) in found


@pytest.mark.parametrize("number", [0, WATCHED, -1])
def test_a_counted_edit_of_one_bit_is_no_flip_whether_or_not_it_is_watched(many, number):
    many.tensors[number][1].neg_()
    assert many.check() is None


def test_edits_of_one_bit_in_a_watched_and_an_unwatched_tensor_are_no_flip(many):
    torch._foreach_add_(many.tensors, 1)
    many.sums.renew()
    for number in 0, -1:
        many.tensors[number].data[1].neg_()
    assert many.check() is None


def test_a_change_at_the_former_place_of_an_unwatched_tensor_is_no_flip(many):
    flip(former := many.tensors[0].data, 1, 7)
    summed = many.sums.again()
    many.tensors[0].data = former.clone()
    assert Changes().flip_in(*summed, 0) is None


def test_an_unwatched_tensor_is_not_read_once_its_memory_may_be_unmapped(many, monkeypatch):
    many.tensors[0].untyped_storage().resize_(0)
    assert many.sums.again() is not None
    monkeypatch.setattr(feature, "unmappings", lambda: 1)
    assert many.sums.again() is None


@pytest.mark.parametrize("summing", [OptimizerSums.again, OptimizerSums.renew])
def test_a_tensor_is_not_read_if_making_room_for_the_sums_unmaps_it(many, monkeypatch, summing):
    def empty(*shape, plain=torch.empty, **options):
        monkeypatch.setattr(feature, "unmappings", lambda: 1)
        return plain(*shape, **options)

    launched, stale = [], many.sums._layout
    many.tensors[0].untyped_storage().resize_(0)
    monkeypatch.setattr(torch, "empty", empty)
    monkeypatch.setattr(Layout, "launch", lambda layout, *_: launched.append(layout))
    summing(many.sums)
    assert stale not in launched and len(launched) == (summing is OptimizerSums.renew)


def test_a_replaced_tensor_is_checked_after_the_next_update_and_a_new_one_within_a_round(many):
    many.tensors[0] = many.tensors[0].clone()
    many.sums.renew()
    flip(many.tensors[0], 1, 7)
    assert many.check() == Flip(torch.float32, 7)
    many.tensors.append(torch.ones(3))
    for _ in range(PARTS):
        many.sums.renew()
    flip(many.tensors[-1], 1, 9)
    assert many.check() == Flip(torch.float32, 9)


def test_a_script_may_swap_a_tensor_which_is_then_summed_again():
    state = State()
    swap = wrap(torch.utils.swap_tensors, state.sums.swap_tensors)
    swap(state.tensors[0], torch.ones(64))
    assert state.check() is None
    state.sums.renew()
    flip(state.tensors[0], 3, 5)
    assert state.check() == Flip(torch.float32, 5)
