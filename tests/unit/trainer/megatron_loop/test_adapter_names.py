"""Only the adapter knows Megatron, and a Megatron that lacks what it touches is refused."""

import ast
import sys
from argparse import Namespace
from pathlib import Path
from types import ModuleType

import pytest

from everstep.ntp.layout.model_metadata import ModelRefused
from everstep.trainer.megatron_loop.adapter import names
from everstep.trainer.megatron_loop.adapter.steps import arguments

ADAPTER = Path(names.__file__).parent


class Optimizer:
    declared: int

    def __init__(self):
        self.assigned = 1

    def method(self):
        pass


def imports_megatron(file):
    for node in ast.walk(ast.parse(file.read_text())):
        modules = [each.name for each in node.names] if isinstance(node, ast.Import) else []
        modules += [node.module or ""] if isinstance(node, ast.ImportFrom) else []
        if any(module.partition(".")[0] == "megatron" for module in modules):
            return True
    return False


def test_only_the_adapter_imports_megatron():
    assert imports_megatron(ADAPTER / "wrapping.py")
    files = ADAPTER.parent.rglob("*.py")
    assert [file.name for file in files if file.parent != ADAPTER and imports_megatron(file)] == []


def test_the_names_of_all_files_are_collected():
    assert {*arguments.PRIVATE, "megatron.training.training:pretrain"} < {*names.private_names()}


@pytest.mark.parametrize(
    ("entry", "exists"),
    [
        ("{0}:Optimizer.method", True),
        ("{0}:Optimizer.assigned", True),
        ("{0}:Optimizer.declared", True),
        ("{0}:Optimizer.assign", False),
        ("{0}:gone", False),
        ("{0}:Gone.method", False),
        ("{0}_gone:Optimizer", False),
        ("{0}:Gone | {0}:Optimizer", True),
    ],
)
def test_whether_a_name_exists(entry, exists):
    assert names.exists(entry.format(__name__)) is exists


@pytest.mark.parametrize(
    ("minor", "words"),
    [
        (18, "0.18.3 in .* is too old"),
        (30, r"0.30.3 in .* lacks names .*: megatron.training:gone\. Use"),
    ],
)
def test_another_version_is_named_with_what_it_lacks(monkeypatch, minor, words):
    core, info = ModuleType("megatron.core"), Namespace(MAJOR=0, MINOR=minor, __file__=__file__)
    info.__version__, core.package_info = f"0.{minor}.3", info
    monkeypatch.setitem(sys.modules, "megatron.core", core)
    monkeypatch.setitem(sys.modules, "megatron.training", ModuleType("megatron.training"))
    monkeypatch.setattr(names, "private_names", lambda: ["os:getpid", "megatron.training:gone"])
    with pytest.raises(ModelRefused, match=words):
        names.check()


@pytest.mark.parametrize(("kind", "interval"), [("local", None), ("global", 5)])
def test_only_flags_that_work_against_a_recovery_are_switched_off(kind, interval):
    kept = {"lr": 0.1, "no_load_optim": True, "async_save": True, "exit_interval": 9}
    args = Namespace(enable_ft_package=True, no_save_rng=True, **kept)
    args.non_persistent_ckpt_type, args.non_persistent_save_interval = kind, 5
    notes = "\n".join(arguments.switch_off(args))
    assert vars(args) == kept | {
        "enable_ft_package": False,
        "no_save_rng": None,
        "non_persistent_ckpt_type": interval and kind,
        "non_persistent_save_interval": interval,
    }
    assert "--enable-ft-package: Switched off" in notes and "--no-save-rng: Switched off" in notes
    assert ("--non-persistent-ckpt-type" in notes) is (kind == "local")
