"""A loop that leaves out a hook is noticed, in its code or as it runs."""

import sys
from types import ModuleType

import pytest

from everstep.trainer.features.steps.order import Bypassed, StepOrder, why_not_followed
from everstep.trainer.hooks import copies, library

LOOP = """
def pretrain(): setup_model_and_optimizer(), train()
def train(): train_step(), training_log(), checkpoint_and_decide_exit()
def setup_model_and_optimizer(): pass
def train_step(): pass
def training_log(): pass
def checkpoint_and_decide_exit(): pass
"""
STEP = "loop.train_step(), loop.training_log()"


@pytest.mark.parametrize(
    ("script", "lacking"),
    [
        ("", ""),
        ("for _ in range(4): loop.train = lambda plain=loop.train: plain()", ""),
        ("loop.train_step = lambda: None", ""),
        (f"loop.train = lambda: ({STEP}, loop.checkpoint_and_decide_exit())", ""),
        (f"loop.train = lambda: ({STEP})", "checkpoint_and_decide_exit"),
        (f"{LOOP}loop.train = train", ""),
        (f"{LOOP}loop.train = lambda: train()", ""),
        (f"{LOOP}loop.pretrain = pretrain", "setup_model_and_optimizer or train"),
    ],
)
def test_a_loop_must_refer_to_megatrons_functions(monkeypatch, script, lacking):
    monkeypatch.setitem(sys.modules, "some_loop", loop := ModuleType("some_loop"))
    monkeypatch.setattr(library.Library, "LOOP", "some_loop")
    monkeypatch.setattr(copies, "running", [])
    exec(LOOP, vars(loop))
    exec(script, {"loop": loop})
    assert why_not_followed().partition(";")[0].partition("call Megatron's ")[2] == lacking


@pytest.mark.parametrize("left_out", [None, "schedule", "training_log", "decide_exit"])
def test_a_step_that_leaves_out_a_hook_is_named(left_out):
    order = StepOrder((complaints := []).append)
    order.begin(3)
    if left_out != "schedule":
        order.end_passes()
    if left_out != "training_log":
        order.log(3)
    if left_out != "decide_exit":
        assert order.lacks_log(3) is (left_out == "training_log")
        assert [order.end(3), order.end(3)] == [True, False]
    assert order.unended_before(4) == (3 if left_out == "decide_exit" else None)
    assert [left_out in each for each in complaints] == [True] * bool(left_out)


def test_a_loop_may_try_a_step_again():
    order = StepOrder(pytest.fail)
    order.begin(3)
    assert order.unended_before(3) is None


def test_a_loop_that_updates_but_has_never_called_train_step_is_refused():
    order = StepOrder(pytest.fail)
    order.log(0)
    order.has_updated = True
    with pytest.raises(Bypassed, match="without calling Megatron's train_step"):
        order.log(1)
