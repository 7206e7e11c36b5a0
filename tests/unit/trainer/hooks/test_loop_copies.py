"""The hooks follow a copy of Megatron's loop, once that copy runs."""

import sys
from contextlib import ExitStack
from importlib import import_module
from types import ModuleType, SimpleNamespace

import pytest

from everstep.trainer.hooks import copies, hooks, imports, library
from everstep.trainer.hooks.names import Name
from everstep.trainer.hooks.setup_results import stock_results

LOOP = """
import os as mpu
def pretrain(): setup_model_and_optimizer(); return train()
def train(): training_log(1, 2), checkpoint_and_decide_exit(); return train_step()
def train_step(): return __name__
def setup_model_and_optimizer(): pass
def training_log(iteration, grad_norm): pass
def checkpoint_and_decide_exit(): pass
def evaluate(forward_step_func, model=()): [module.train() for module in model]
"""
IMPORTS_EVALUATION = """
import sys
evaluate = sys.modules['megatron.loop'].evaluate
def train(): training_log(1, 2), evaluate(0), checkpoint_and_decide_exit(); return train_step()
"""
OPTIMIZER = SimpleNamespace(get_loss_scale=None)


def mark(call):
    return f"[{call()}]"


@pytest.fixture
def loop(monkeypatch):
    fresh = {"_installed": set(), "_patches": {}, "_attached": {}, "_replaced": ExitStack()}
    for name, value in (fresh | {"_known": [], "_replaced_in_loop": []}).items():
        monkeypatch.setattr(hooks, name, value)
    monkeypatch.setattr(copies, "running", [])
    monkeypatch.setattr(imports, "_after_each", [])
    monkeypatch.setattr(library.Library, "LOOP", "megatron.loop")
    monkeypatch.setitem(sys.modules, "megatron.loop", module := ModuleType("megatron.loop"))
    # A real Megatron that another test has imported would count as a copy.
    monkeypatch.delitem(sys.modules, "megatron.training.training", raising=False)
    exec(LOOP, vars(module))
    table = {"pretrain": hooks.enter_loop, "train": mark, "train_step": mark, "evaluate": mark}
    watch = hooks.watch_for_copies
    hooks.install([hooks.Feature("marks", permanent=table, inside=("train",), set_up=watch)])
    return module


@pytest.fixture
def copy_with(loop, tmp_path, monkeypatch):
    def load(changes=""):
        (tmp_path / "own_loop.py").write_text(LOOP + changes)
        monkeypatch.syspath_prepend(tmp_path)
        return import_module("own_loop")

    yield load
    del sys.modules["own_loop"]


def test_a_copy_gets_the_hooks_once_its_pretrain_is_called(loop, copy_with):
    copy = copy_with()
    assert (loop.pretrain(), copy.train()) == ("[[megatron.loop]]", "own_loop")
    assert copy.pretrain() == copy.pretrain() == "[[own_loop]]"
    assert hooks.is_changed_by_script("train_step")


@pytest.mark.parametrize("names", ["train", "train train_step", "pretrain"])
def test_a_copy_that_assigns_itself_runs_each_hook_once_in_each_run(loop, copy_with, names):
    lines = (f"sys.modules['megatron.loop'].{name} = {name}\n" for name in names.split())
    copy_with("import sys\n" + "".join(lines))
    for _ in range(2):
        assert loop.pretrain() == "[[own_loop]]"
        hooks.forget_script()


@pytest.mark.parametrize("wrapper", ["", "train = lambda plain=train: plain()"])
@pytest.mark.parametrize("name", ["train", "pretrain"])
def test_a_copy_that_imports_the_evaluation_is_no_wrapper(loop, copy_with, name, wrapper):
    setattr(loop, name, getattr(copy_with(IMPORTS_EVALUATION + wrapper), name))
    assert loop.pretrain() == "[[own_loop]]"


@pytest.mark.parametrize("decorator", ["", "@functools.wraps(plain)"])
def test_the_hooks_stay_inside_a_copys_wrapper_of_megatrons_train(copy_with, decorator):
    plain = "import functools, sys\nplain = sys.modules['megatron.loop'].train"
    copy = copy_with(f"{plain}\n{decorator}\ndef train(): return plain() + '!'")
    assert copy.pretrain() == "[[megatron.loop]]!"


@pytest.mark.parametrize("stock", [("model", OPTIMIZER, "scheduler"), ("model", None, None)])
@pytest.mark.parametrize("at", range(4))
def test_a_setup_may_return_further_values_only_if_they_are_none(stock, at):
    for further in (), (None,), (None, None):
        assert stock_results((*stock[:at], *further, *stock[at:])) == stock
    for further in ("average",), (None, 0), ([], {}):
        with pytest.raises(AssertionError, match="to be None"):
            stock_results((*stock[:at], *further, *stock[at:]))


def test_a_namesake_gets_no_hooks(copy_with):
    (copy := copy_with("def evaluate(text): return text")).pretrain()
    assert copy.evaluate("plain") == "plain"


def test_a_copy_must_have_the_parameters_that_a_hook_reads(copy_with):
    copy_with("def training_log(iteration, other): pass").pretrain()
    assert "grad_norm of the script's" in Name.parse("training_log(grad_norm)").missing()


def test_a_replaced_global_is_replaced_in_the_copy_until_the_plan_ends(loop, copy_with):
    hooks.replace(loop, "mpu", "proxy")
    (copy := copy_with("import os as parallel_state")).pretrain()
    assert copy.mpu == copy.parallel_state == "proxy"
    hooks.detach_all()
    assert copy.mpu is copy.parallel_state is sys.modules["os"]
