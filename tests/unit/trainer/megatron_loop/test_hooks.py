"""Hooks run in their declared order, and only while their objects are attached."""

import sys
from contextlib import ExitStack
from types import ModuleType

import pytest

from everstep.trainer.megatron_loop.adapter import hooks
from everstep.trainer.megatron_loop.adapter.hooks import Feature


class Inner:
    def mark(self, call):
        return f"inner({call()})"


class Outer:
    def mark(self, call):
        return f"outer({call()})"


@pytest.fixture
def fork(monkeypatch):
    fresh = {"_installed": set(), "_patches": {}, "_attached": {}, "_replaced": ExitStack()}
    for name, value in fresh.items():
        monkeypatch.setattr(hooks, name, value)
    layer = type("Layer", (), {"forward": lambda self: "forward"})
    monkeypatch.setitem(sys.modules, "fork", module := ModuleType("fork"))
    vars(module).update(step=lambda: "step", Layer=layer, size=8)
    return module


def feature(kind, name="fork:step", **more):
    return Feature(kind.__name__, hooks={kind: {name: kind.mark}}, **more)


@pytest.mark.parametrize("kinds", [(Inner, Outer), (Outer, Inner)])
def test_the_order_of_hooks_does_not_depend_on_the_order_of_attaching(fork, kinds):
    hooks.install([feature(Inner), feature(Outer)])
    for kind in kinds:
        hooks.attach(kind())
    assert fork.step() == "outer(inner(step))"


def test_a_function_that_was_imported_by_name_follows_each_plan(fork):
    hooks.install([feature(Inner), feature(Outer)])
    step = fork.step
    hooks.attach(Inner())
    hooks.replace(fork, "size", 7)
    assert (step(), fork.size) == ("inner(step)", 7)
    hooks.detach_all()
    hooks.attach(Outer())
    assert (step(), fork.size) == ("outer(step)", 8)


def test_a_method_stays_unpatched_until_a_plan_needs_it(fork):
    forward = fork.Layer.forward
    hooks.install([feature(Inner, "fork:Layer.forward")])
    assert fork.Layer.forward is forward
    hooks.attach(Inner())
    assert fork.Layer().forward() == "inner(forward)"


def test_a_feature_that_lacks_a_name_installs_none_of_its_hooks(fork):
    hooks.install([feature(Inner, uses=("fork:gone",)), feature(Outer)])
    hooks.attach(Inner(), Outer())
    assert fork.step() == "outer(step)"
