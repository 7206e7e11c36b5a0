"""Which errors are bugs of everstep's, and which only pass through its frames."""

import sys
from concurrent.futures import Future
from types import ModuleType

import pytest
import torch

from everstep.trainer.adapter.own_bugs import bug_in
from everstep.trainer.hooks import hooks

FORK = """
def step(model): return 1 / model, "loss"
def renamed(other): return other.size
def decorated(*args, **named): return renamed(*args, **named)
"""


@pytest.fixture
def bug_of(monkeypatch):
    """Runs a script's statement, while a hook of everstep's with this body is on `step`."""
    for name, value in {"_installed": set(), "_patches": {}, "_known": []}.items():
        monkeypatch.setattr(hooks, name, value)
    fork = ModuleType("megatron.fork")
    monkeypatch.setitem(sys.modules, "megatron.fork", fork)
    exec(FORK, vars(fork))

    def run(body, script="step(1)", package="flight", without="The job walks.", **names):
        ours = {"__name__": f"everstep.{package}.wings", "fork": fork, "torch": torch, **names}
        exec(compile(f"def hook(call): {body}", "wings.py", "exec"), ours)
        hooks.install([hooks.Feature("flying", without, {"megatron.fork:step": ours["hook"]})])
        try:
            exec(script, {"step": fork.step})
        except Exception as error:
            return bug_in(error)
        pytest.fail("nothing was raised")

    return run


@pytest.mark.parametrize(
    "body",
    [
        "(loss,) = call()",
        "call.arguments['gone']",
        "assert call() is None",
        "fork.renamed(model=1)",
        "fork.renamed(1)",
        "fork.decorated(model=1)",
        "call.arguments['gone'] = 1; call()",
        "from megatron.fork import gone",
        "torch.nn.functional.relu(call())",
    ],
)
def test_a_hooks_wrong_assumption_is_a_bug_of_its_feature(bug_of, body):
    bug = bug_of(body)
    assert bug.feature == "flying" and bug.summary.startswith("everstep's code for flying raised")
    assert '"wings.py", line 1, in hook' in bug.traceback


@pytest.mark.parametrize("script", ["first, second = step(1)", "step(1)[0]"])
@pytest.mark.parametrize("body", ["return 1", "return bool(call())"])
def test_a_hooks_result_that_the_caller_cannot_unpack_is_a_bug(bug_of, body, script):
    assert bug_of(body, script).feature == "flying"


def test_a_script_that_wraps_the_error_does_not_hide_the_bug(bug_of):
    script = "try: step(1)\nexcept Exception as error: raise RuntimeError('failed') from error"
    assert "AttributeError" in bug_of("call.gone", script).summary


@pytest.mark.parametrize(("package", "feature"), [("steps", ""), ("snapshots", "snapshots")])
def test_a_needed_hook_costs_all_hooks_unless_a_levels_code_raised(bug_of, package, feature):
    assert bug_of("call.gone", package=package, without="").feature == feature


@pytest.mark.parametrize(
    ("body", "script"),
    [
        ("call()", "step(0)"),
        ("call()", "step()"),
        ("call()", "step(None)"),
        ("return call()", "first, second, third = step(1)"),
        ("return 1, 2", "first, second = step(1); first.typo"),
        ("call.arguments['model'] = 2; call()", "step(1, typo=2)"),
        ("next(call.arguments['model'])", "step(iter([]))"),
        ("next(iter(torch.utils.data.DataLoader(call.arguments['model'])))", "step([None])"),
        ("raise ValueError('Change that flag.')", "step(1)"),
        ("open('/')", "step(1)"),
    ],
)
def test_the_scripts_errors_and_refusals_are_no_bugs(bug_of, body, script):
    assert bug_of(body, script) is None


@pytest.mark.parametrize(
    "error",
    [
        torch.OutOfMemoryError("CUDA out of memory"),
        RuntimeError("CUDA error: an illegal memory access was encountered"),
        RuntimeError("[gloo/transport/tcp/pair.cc] Connection closed by peer"),
        torch.distributed.DistStoreError("wait timeout"),
        MemoryError(),
        RuntimeError("can't start new thread"),
    ],
)
def test_an_error_of_the_machine_in_a_hook_is_no_bug(bug_of, error):
    future = Future()
    future.set_exception(error)
    assert bug_of("future.result()", future=future) is None
