"""Only hooks know Megatron, and the features declare what they use of it."""

import ast
import inspect
import re
import sys
from argparse import Namespace
from pathlib import Path
from types import ModuleType

import pytest

from everstep.trainer.adapter import features
from everstep.trainer.config.errors import InputRefused
from everstep.trainer.hooks import arguments, library, names

TRAINER = Path(names.__file__).parents[1]
WITHOUT_MEGATRON = (
    *(f"{it}/*.py" for it in ("worker", "rank", "votes", "base")),
    *(f"features/{it}/*.py" for it in ("checkpoints", "hangs", "metrics", "numerics")),
    *(f"features/{it}/*.py" for it in ("reduced_tp", "snapshots")),
    *(f"features/*/{it}/*.py" for it in ("communicators", "save_files", "shards")),
)


class Optimizer:
    declared: int

    def __init__(self):
        self.assigned = 1

    def method(self, first, **kwargs):
        pass


def imports_megatron(file):
    for node in ast.walk(ast.parse(file.read_text())):
        modules = [each.name for each in node.names] if isinstance(node, ast.Import) else []
        modules += [node.module or ""] if isinstance(node, ast.ImportFrom) else []
        if any(module.partition(".")[0] == "megatron" for module in modules):
            return True
    return False


@pytest.mark.parametrize("pattern", WITHOUT_MEGATRON)
def test_only_hooks_import_megatron(pattern):
    assert imports_megatron(TRAINER / "hooks/library.py")
    files = [*TRAINER.glob(pattern)]
    assert files and [file.name for file in files if imports_megatron(file)] == []


@pytest.mark.parametrize("kind", [library.Library, features.Bridge, features.BridgeMimo])
def test_hooks_declare_the_parameters_that_they_use(monkeypatch, kind):
    monkeypatch.setattr(library, "_current", kind())
    tables = (table for it in features.in_order() for table in (it.permanent, *it.hooks.values()))
    seen = set()
    for text, hook in (entry for table in tables for entry in table.items()):
        used = {*re.findall(r'(?:call\.arguments|given)\["(\w+)"\]', inspect.getsource(hook))}
        assert used <= {"self", *names.Name.parse(text.replace("?", "")).parameters}, text
        seen |= used
    assert "forward_backward_func" in seen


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
        ("{0}:Optimizer.method(first)", True),
        ("{0}:Optimizer.method(first, second)", False),
        ("{0}:Optimizer.method(first, second?)", True),
    ],
)
def test_whether_a_name_exists(entry, exists):
    assert (not names.Name.parse(entry.format(__name__)).missing()) is exists


@pytest.mark.parametrize(
    ("declared", "installed", "lacking"),
    [
        ("os:wing(span) from 0.21", (0, 20), ""),
        ("os:wing(span) from 0.21", (0, 21), ""),
        ("os:wing(span) from 0.21", (0, 22), "os.wing"),
        ("os:wing(span) from 0.21", (1, 0), "os.wing"),
        ("os:wing from 0.21 and with os:walk", (0, 19), "os.wing"),
        ("os:wing from 0.21 and with os:fin", (0, 21), ""),
        ("os:wing from 0.21 and with os:fin", (0, 22), "os.wing"),
        ("os:fin or os:walk(top)", (0, 21), ""),
        ("os:walk(top) or os:wing", (0, 21), ""),
        ("os:fin or os:wing", (0, 21), "os.wing"),
        ("os:fin or os:walk(span)", (0, 21), "the parameter span of os.walk"),
    ],
)
def test_where_a_name_may_be_missing(monkeypatch, declared, installed, lacking):
    info = Namespace(MAJOR=installed[0], MINOR=installed[1])
    monkeypatch.setitem(sys.modules, "megatron.core.package_info", info)
    why = features.Feature("flying", uses=(declared,)).why_off()
    assert why == (lacking and f"this Megatron lacks {lacking}")


@pytest.mark.parametrize(
    ("flags", "is_needed"),
    [
        (None, False),
        (Namespace(), False),
        (Namespace(flight="none", wing_size=1, glide=False), False),
        (Namespace(flight="powered"), True),
        (Namespace(wing_size=2), True),
        (Namespace(glide=True), True),
    ],
)
def test_a_name_is_required_only_of_jobs_with_its_flags(flags, is_needed):
    feature = features.Feature("flying", uses=("os:wing for flight wing_size glide",))
    assert ("lacks os.wing" in feature.why_off(flags)) == is_needed


@pytest.fixture
def old_megatron(monkeypatch):
    core = ModuleType("megatron.core")
    core.package_info = Namespace(__file__=__file__, __version__="0.18.3")
    monkeypatch.setitem(sys.modules, "megatron.core", core)


def test_a_missing_name_rules_out_hooks_only_if_every_job_needs_it(monkeypatch, old_megatron):
    listed = [
        features.Feature("flying", "The job walks.", uses=("os:getpid", "os:wing", "os:fin?"))
    ]
    monkeypatch.setattr(features, "in_order", lambda: listed)
    assert features.check() == [
        "Switched off flying, because this Megatron lacks os.wing. The job walks."
    ]
    listed.append(features.Feature("walking", uses=("os:leg",)))
    with pytest.raises(InputRefused, match=r"0.18.3 .* lacks os.leg; use Megatron 0.13"):
        features.check()
    assert features.why_no_hooks().startswith("this Megatron lacks os.leg; ")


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
