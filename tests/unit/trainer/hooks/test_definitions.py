"""A hook is reached whoever imports its function, and whenever, also after that has moved."""

import sys
from contextlib import ExitStack
from functools import cache
from types import ModuleType

import pytest

from everstep.trainer.hooks import definitions, hooks, names
from everstep.trainer.hooks.hooks import Feature

LOOP = "megatron.training.training"
SAVING = "megatron.training.saving"


@pytest.fixture
def define(monkeypatch):
    """Start from an empty Megatron, and return a function that adds a module to it."""
    fresh = {"_installed": set(), "_patches": {}, "_attached": {}, "_replaced": ExitStack()}
    for name, value in (fresh | {"_known": []}).items():
        monkeypatch.setattr(hooks, name, value)
    cached = (names, "_missing"), (definitions, "moved_to"), (definitions, "_places_by_name")
    for owner, name in cached:
        monkeypatch.setattr(owner, name, cache(getattr(owner, name).__wrapped__))
    for name in [name for name in sys.modules if name.startswith("megatron")]:
        monkeypatch.delitem(sys.modules, name)

    def add(name, source=""):
        monkeypatch.setitem(sys.modules, name, module := ModuleType(name))
        module.__path__ = []
        exec(source, vars(module))
        return module

    add("megatron")
    add("megatron.training")
    add(SAVING, "def save(): return 'saved'")
    return add


def hook(name):
    feature = Feature("marking", permanent={name: lambda call: f"hook({call()})"})
    hooks.install([feature])
    return feature.why_off()


@pytest.mark.parametrize("name", ["save", f"{SAVING}:save", "megatron.training.gone:save"])
@pytest.mark.parametrize(
    "source",
    [
        f"from {SAVING} import save\ndef run(): return save()",
        f"from {SAVING} import save as write\ndef run(): return write()",
        f"def run():\n from {SAVING} import save\n return save()",
        f"import sys\ndef run(): return sys.modules['{SAVING}'].save()",
    ],
)
def test_the_loop_passes_a_hook_once_however_it_imports_the_function(define, name, source):
    loop = define(LOOP, source)
    assert hook(name) == ""
    assert loop.run() == define("megatron.training.late", source).run() == "hook(saved)"


def test_a_scripts_own_call_passes_no_hook_that_is_meant_for_the_loop(define):
    loop = define(LOOP, f"from {SAVING} import save")
    hook("save")
    assert (sys.modules[SAVING].save(), loop.save()) == ("saved", "hook(saved)")


def test_a_hook_is_around_a_scripts_wrapper_that_the_loop_imports_late(define):
    loop = define(LOOP, f"def run():\n from {SAVING} import save\n return save()")
    hook("save")
    plain = sys.modules[SAVING].save
    sys.modules[SAVING].save = lambda: f"own({plain()})"
    hooks.follow_script()
    assert loop.run() == "hook(own(saved))"
    assert hooks.is_changed_by_script(f"{SAVING}:save")


def test_bridges_other_loop_passes_the_hooks_of_what_it_imports_from_the_first(define):
    define("megatron.bridge")
    define("megatron.bridge.train", "def save(): return 'saved'")
    other = define("megatron.bridge.other", "from megatron.bridge.train import save")
    hook("megatron.bridge.train:save")
    assert other.save() == "hook(saved)"


def test_two_equally_near_namesakes_are_no_substitute(define):
    define(LOOP)
    define("megatron.core.far", "def save(): pass")
    assert names.Name.parse("save").moved_to() == SAVING
    define("megatron.training.other", "def save(): pass")
    assert hook("megatron.training.gone:save").endswith("lacks megatron.training.gone.save")


def test_a_name_that_may_be_missing_anywhere_is_not_looked_for(define):
    define(LOOP)
    assert names.Name.parse("save?").missing()
