"""What Python runs before a command without hooks, so that Megatron loads its checkpoints."""

import os
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from everstep.trainer.hooks import command_startup as startup

LISTS = """
class SafeDCPUnpickler:
    _SAFE_CLASSES = frozenset({("pathlib", "PosixPath")})
"""
SHOW = """
from importlib.util import find_spec
find_spec("megatron.core.safe_globals")
from megatron.core.safe_globals import SafeDCPUnpickler
print(*sorted(map(".".join, SafeDCPUnpickler._SAFE_CLASSES)))
"""
CALLS_OTHERS = """
import os, sys
from importlib.machinery import PathFinder
from importlib.util import module_from_spec
print("theirs")
others = [entry for entry in sys.path if entry != os.path.dirname(__file__)]
if hidden := PathFinder.find_spec("sitecustomize", others):
    hidden.loader.exec_module(module_from_spec(hidden))
"""


def python_is(monkeypatch, *version):
    monkeypatch.setattr(startup, "sys", SimpleNamespace(version_info=version))


@pytest.fixture
def run(tmp_path, monkeypatch):
    python_is(monkeypatch, 3, 13)
    (tmp_path / "megatron/core").mkdir(parents=True)
    (tmp_path / "megatron/__init__.py").touch()

    def run(code, lists=LISTS, *, is_ours_first=True):
        if lists is not None:
            (tmp_path / "megatron/core/safe_globals.py").write_text(lists)
        path = startup.with_startup({"PYTHONPATH": str(tmp_path)})["PYTHONPATH"].split(os.pathsep)
        variables = {"PYTHONPATH": os.pathsep.join(path if is_ours_first else reversed(path))}
        command = [sys.executable, "-c", code]
        done = subprocess.run(command, env=variables, capture_output=True, text=True, cwd=tmp_path)
        assert not done.stderr
        return done.stdout.split()

    return run


def test_only_paths_that_megatron_allows_are_added(run):
    assert run(SHOW) == ["pathlib.PosixPath", "pathlib._local.PosixPath"]


@pytest.mark.parametrize("lists", ["", "class SafeDCPUnpickler: _SAFE_CLASSES = []"])
def test_unknown_megatron_is_left_alone(run, lists):
    assert not run("import megatron.core.safe_globals", lists)


def test_older_megatron_still_lacks_the_module(run):
    code = "try: import megatron.core.safe_globals\nexcept ImportError: print('missing')"
    assert run(code, None) == ["missing"]


@pytest.mark.parametrize("is_ours_first", [True, False])
def test_another_sitecustomize_runs_once(run, tmp_path, is_ours_first):
    (tmp_path / "sitecustomize.py").write_text(CALLS_OTHERS)
    said = run(SHOW, is_ours_first=is_ours_first)
    assert said == ["theirs", "pathlib.PosixPath", "pathlib._local.PosixPath"]


def test_script_sees_neither_the_folder_nor_an_early_import(run):
    seen = run("import sys; print(*sys.path, *sys.modules)")
    assert {str(Path(startup.__file__).parent), "megatron", "everstep", "torch"}.isdisjoint(seen)


def test_other_pythons_keep_their_environment(monkeypatch):
    python_is(monkeypatch, 3, 12)
    assert startup.with_startup({"RANK": "0"}) == {"RANK": "0"}
