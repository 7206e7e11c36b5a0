"""What a standby may import for a script. The Megatrons here are a few lines each."""

import builtins
import os
import sys
from unittest.mock import patch

import pytest

from everstep.trainer.hooks import imports, preloading
from everstep.trainer.script.code_archive import CodeSnapshot

LOOP = "import megatron.training"
FORK = "sys.path.insert(0, 'fork')"


def forget_megatron():
    for name in [name for name in sys.modules if name.partition(".")[0] == "megatron"]:
        del sys.modules[name]


@pytest.fixture(autouse=True)
def megatrons(tmp_path, monkeypatch):
    for place in "wheel", "fork":
        (folder := tmp_path / place / "megatron").mkdir(parents=True)
        (folder / "core.py").write_text(f"import os\nSEEN = {place!r}, os.getenv('MODE')")
        (folder / "training.py").write_text("from megatron.core import SEEN")
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path / "wheel")
    monkeypatch.setattr("gc.freeze", lambda: None)
    # Other tests leave a process group behind.
    monkeypatch.setattr(preloading, "_has_process_group", lambda: False)
    plain = builtins.__import__
    with patch.dict(sys.modules), patch.dict(os.environ), patch.dict(sys.path_importer_cache):
        forget_megatron()
        yield
    assert builtins.__import__ is plain


def run(*lines):
    with (
        patch.dict(os.environ),
        patch.multiple(sys, path=[*sys.path], meta_path=[*sys.meta_path]),
    ):
        exec("\n".join(["import importlib, os, sys", *lines]), names := {"__name__": "__main__"})
    return names


def record(*lines):
    with preloading.recorded_imports() as seen:
        run(*lines)
    forget_megatron()
    return seen


@pytest.mark.parametrize(
    "line",
    [
        "from megatron.training import SEEN",
        "from megatron import training; SEEN = training.SEEN",
        "SEEN = importlib.import_module('megatron.training').SEEN",
    ],
)
def test_hooks_are_in_place_before_the_script_gets_a_name(line):
    loop = imports.MEGATRON_LOOP
    imports.when_imported(loop, lambda: setattr(sys.modules[loop], "SEEN", "hooked"))
    assert run("import megatron.core", line)["SEEN"] == "hooked"


@pytest.mark.parametrize(
    "lines",
    [
        [LOOP],
        [FORK, LOOP],
        ["sys.path.append('fork')", LOOP],
        ["os.environ['MODE'] = os.getenv('MODE', '') + 'fast'", LOOP],
        ["import megatron.core", "os.environ['MODE'] = 'too late'", LOOP],
        ["import megatron.core", "megatron.core.SEEN = 'patched'", LOOP],
        ["sys.modules['megatron.core'] = type('Stub', (), {'SEEN': 'stub'})", LOOP],
    ],
)
def test_a_script_gets_the_same_megatron_with_and_without_preloading(lines):
    expected = run(*lines)["megatron"].training.SEEN
    forget_megatron()
    path, seen = [*sys.path], record(*lines)
    preloading.preload(seen)
    assert (imports.MEGATRON_LOOP in sys.modules) == (expected not in ("patched", "stub"))
    assert sys.path == path and "MODE" not in os.environ
    with preloading.checking_imports(seen, pytest.fail):
        assert expected == run(*lines)["megatron"].training.SEEN


def test_nothing_is_preloaded_after_the_script_adds_an_import_hook():
    assert not record("sys.meta_path.append(importlib.machinery.PathFinder())", LOOP)


@pytest.mark.parametrize(
    ("line", "is_foreign"),
    [
        ("sys.path.insert(0, 'tools')", False),
        (FORK, True),
        ("import megatron.core; os.environ['MODE'] = '1'", True),
        ("import megatron.core; megatron.core.SEEN = 0", True),
    ],
)
def test_an_inherited_megatron_is_kept_only_if_the_script_would_import_it(line, is_foreign):
    seen = record(line, LOOP)
    run(LOOP)
    assert preloading.has_foreign_imports(seen) == is_foreign


@pytest.mark.parametrize(
    ("in_read", "on_rank", "word"),
    [
        ("os.environ['MODE'] = '0'", "os.environ['MODE'] = '1'", "MODE"),
        ("os.environ['MODE'] = '0'", "", "MODE"),
        ("", "os.environ['MODE'] = '1'", "MODE"),
        ("", FORK, "fork/megatron"),
        (FORK, "", "wheel/megatron"),
    ],
)
def test_a_rank_notices_a_script_that_acts_differently_than_in_the_read(in_read, on_rank, word):
    preloading.preload(seen := record(in_read, LOOP))
    with preloading.checking_imports(seen, (reasons := []).append):
        run(on_rank, LOOP)
    assert word in reasons[0]


def test_a_kernel_cache_for_each_rank_does_not_start_the_script_again():
    preloading.preload(seen := record("os.environ['TRITON_CACHE_DIR'] = 'rank0'", LOOP))
    with preloading.checking_imports(seen, pytest.fail):
        run("os.environ['TRITON_CACHE_DIR'] = 'rank1'", LOOP)


def test_a_rank_notices_that_it_has_preloaded_without_a_withheld_value():
    lines = "os.environ['MODE'] = 'fast'", LOOP
    seen = CodeSnapshot("", "", imports=tuple(record(*lines))).storable().imports
    preloading.preload(seen)
    with preloading.checking_imports(seen, (reasons := []).append):
        run(*lines)
    assert "MODE" in reasons[0]
