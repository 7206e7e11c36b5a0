"""Hooks run in their declared order while attached, and once around what a script assigns."""

import sys
from contextlib import ExitStack
from functools import partial, wraps
from types import ModuleType

import pytest

from everstep.trainer.hooks import hooks
from everstep.trainer.hooks.hooks import Feature

SOURCE = """
def run(): return step()
def step(): return "step"
def log(model, iteration): pass
"""


class Inner:
    def mark(self, call):
        return f"inner({call()})"


class Outer:
    def mark(self, call):
        return f"outer({call()})"


@pytest.fixture
def fork(monkeypatch):
    fresh = {"_installed": set(), "_patches": {}, "_attached": {}, "_replaced": ExitStack()}
    for name, value in (fresh | {"_known": []}).items():
        monkeypatch.setattr(hooks, name, value)
    layer = type("Layer", (), {"forward": lambda self: "forward"})
    monkeypatch.setitem(sys.modules, "megatron.fork", module := ModuleType("megatron.fork"))
    vars(module).update(Layer=layer, size=8)
    exec(SOURCE, vars(module))
    return module


def feature(kind, name="megatron.fork:step", **kwargs):
    return Feature(kind.__name__, hooks={kind: {name: kind.mark}}, **kwargs)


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
    assert step() == step() == "step"
    hooks.attach(Outer())
    assert (step(), fork.size) == ("outer(step)", 8)


def test_a_method_stays_unpatched_until_a_plan_needs_it(fork):
    forward = fork.Layer.forward
    hooks.install([feature(Inner, "megatron.fork:Layer.forward")])
    assert fork.Layer.forward is forward
    hooks.attach(Inner())
    assert fork.Layer().forward() == "inner(forward)"


def test_a_feature_that_lacks_a_name_installs_none_of_its_hooks(fork):
    hooks.install([feature(Inner, uses=("megatron.fork:gone",)), feature(Outer)])
    hooks.attach(Inner(), Outer())
    assert fork.step() == "outer(step)"


def replacement(_):
    return lambda *args, **kwargs: "own"


def closure(plain):
    return lambda *args, **kwargs: f"own({plain(*args, **kwargs)})"


def decorated(plain):
    return wraps(plain)(closure(plain))


def in_partial(plain):
    return partial(lambda function: f"own({function()})", plain)


def in_registry(plain):
    originals = {"step": plain}
    return lambda: f"own({originals['step']()})"


class InObject:
    def __init__(self, plain):
        self.plain = plain

    def __call__(self):
        return f"own({self.plain()})"


WRAPPERS = [closure, decorated, in_partial, in_registry, InObject]


def hook_loop(kind=Inner, name="megatron.fork:step", **kwargs):
    hooks.install([feature(kind, name, permanent={"megatron.fork:run": lambda it: it()}, **kwargs)])
    hooks.attach(kind())


@pytest.mark.parametrize("is_early", [True, False])
@pytest.mark.parametrize("change", [replacement, *WRAPPERS])
def test_a_hook_runs_once_around_what_the_script_assigns(fork, change, is_early):
    if not is_early:
        hook_loop()
        assert fork.run() == "inner(step)"
        assert not hooks.is_changed_by_script("megatron.fork:step")
    vars(fork)["step"] = change(fork.step)
    if is_early:
        hook_loop()
    expected = "inner(own)" if change is replacement else "inner(own(step))"
    assert [fork.run(), fork.run()] == [expected] * 2
    assert hooks.is_changed_by_script("megatron.fork:step")


@pytest.mark.parametrize("change", [replacement, *WRAPPERS])
def test_an_inside_hook_moves_only_around_a_replacement(fork, change):
    hook_loop(inside=("megatron.fork:step",))
    fork.step = change(fork.step)
    assert fork.run() == ("inner(own)" if change is replacement else "own(inner(step))")


def test_an_inner_hook_stays_around_megatrons_function(fork):
    hook_loop(Outer, inner_hooks={Inner: {"megatron.fork:step": Inner.mark}})
    hooks.attach(Inner())
    assert fork.run() == "outer(inner(step))"
    fork.step = closure(fork.step)
    assert fork.run() == "outer(own(inner(step)))"


def test_a_displaced_function_keeps_its_hooks_and_can_be_put_back(fork):
    hook_loop()
    plain, fork.step = fork.step, closure(fork.step)
    assert (fork.run(), plain()) == ("inner(own(step))", "inner(step)")
    fork.step = plain
    assert fork.run() == "inner(step)"


def test_a_hook_moves_around_a_wrapped_method(fork):
    hook_loop(name="megatron.fork:Layer.forward")
    fork.Layer.forward = closure(fork.Layer.forward)
    fork.run()
    assert fork.Layer().forward() == "inner(own(forward))"


def test_an_observer_stays_outside_and_is_no_change_by_the_script(fork):
    hook_loop()
    fork.step = decorated(fork.step)
    fork.step.everstep_observer = fork.step
    assert fork.run() == "own(inner(step))"
    assert not hooks.is_changed_by_script("megatron.fork:step")


class Iteration:
    def mark(self, call):
        call()
        return call.arguments["iteration"]


@pytest.mark.parametrize(
    ("own", "given"),
    [
        (lambda *args, **kwargs: None, ("model", 7)),
        (lambda chunks, *args: None, ("model", 7)),
        (lambda chunks, number: None, ("model", 7)),
        (lambda model, added, iteration: None, ("model", "added", 7)),
        (lambda iteration: None, (7,)),
    ],
)
def test_a_hook_gets_arguments_by_megatrons_names(fork, own, given):
    hook_loop(Iteration, "megatron.fork:log(iteration)")
    fork.log = own
    fork.run()
    assert fork.log(*given) == 7


def test_the_parameter_check_looks_through_a_wrapper_that_takes_anything(fork):
    fork.log = closure(fork.log)
    assert "parameter gone" in feature(Iteration, "megatron.fork:log(gone)").why_off()
    hook_loop(Iteration, "megatron.fork:log(model, iteration)")
    assert fork.log("model", 7) == 7


def test_a_hooked_function_can_be_compiled_again_in_its_globals(fork):
    hooks.install([feature(Inner, "megatron.fork:run")])
    hooks.attach(Inner())
    assert fork.run.__globals__ is vars(fork) and fork.run() == "inner(step)"
    exec("def run(): return step() * 2", fork.run.__globals__)
    hooks.follow_script()
    assert fork.run() == "inner(stepstep)"


@pytest.mark.parametrize("was_installed", [False, True])
def test_a_feature_that_is_switched_off_stays_off(fork, was_installed):
    both = [feature(Inner), feature(Outer)]
    hooks.install(both if was_installed else [])
    hooks.switch_off(both[0])
    hooks.install(both)
    hooks.attach(Inner(), Outer())
    assert fork.step() == "outer(step)"
