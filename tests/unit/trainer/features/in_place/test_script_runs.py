"""Undoing a run of a script. A small package named modelopt stands for Megatron."""

import gc
import os
import re
import sys
from textwrap import dedent

import pytest

from everstep.trainer.base.children import Child
from everstep.trainer.base.errors import CannotStay
from everstep.trainer.features.in_place.runs import ScriptRuns
from everstep.trainer.script import code_archive, user_files

FILES = {
    "site-packages/modelopt/__init__.py": """
        from functools import cache
        ARGS, REGISTRY = None, {"layers": []}
        class Tracker:
            total = 0
        TRACKER = Tracker()
        class State:
            __slots__ = "buffers", "depth", "group"
        STATE = State()
        STATE.buffers, STATE.depth = {}, 0
        def loss(): return 1
        def fused(x): return x.sin() + len(x)
        @cache
        def cached_args(): return ARGS
    """,
    "site-packages/modelopt/lazy.py": """
        import os
        from modelopt import REGISTRY, loss
        FUSES, ROUTER = os.getenv("NVTE_FUSES"), os.getenv("ROUTER")
        REGISTRY["layers"].append("lazy")
    """,
    "site-packages/patch_library.py": """
        HOOKS = []
        def apply():
            import modelopt
            modelopt.loss = lambda plain=modelopt.loss: plain() + 1
    """,
    "site-packages/add_on.py": """
        import modelopt
        is_applied = False
        class Tracker: pass
        def apply():
            global is_applied
            if not is_applied:
                is_applied, modelopt.Tracker = True, Tracker
    """,
    "site-packages/patches_on_import.py": "import patch_library; patch_library.apply()",
    "site-packages/knows_rank.py": "import os; RANK = os.getenv('RANK')",
    "site-packages/transformer_engine/__init__.py": "",
    "site-packages/transformer_engine/pytorch/module/base.py": """
        _ub_communicators = None
        class CommOverlap: pass
        def initialize_ub():
            global _ub_communicators
            assert _ub_communicators is None
            _ub_communicators = {"qkv_fprop": CommOverlap()}
    """,
    "helper.py": """
        import modelopt, os
        RANK, plain = os.environ["RANK"], modelopt.loss
        modelopt.loss = lambda: plain() * 2
    """,
}


def run_twice(folder, script, after_run=lambda runs: None):
    """Run `script` as ranks 0 and 1 in one process, and return why that could not stay, or ""."""
    for name, text in (
        FILES | {"script.py": "import os, sys, torch, modelopt\n" + dedent(script)}
    ).items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(dedent(text))

    def main(parent):
        for name in [
            name for name in sys.modules if name.startswith(("modelopt", "transformer_engine"))
        ]:
            del sys.modules[name]
        sys.path[:0] = str(folder), str(folder / "site-packages")
        code_archive.switch_to(user_files.of_script(path := str(folder / "script.py")))
        gc.freeze()
        runs = ScriptRuns()
        try:
            for rank in "01":
                os.environ["RANK"] = rank
                runs.begin(None)
                code_archive.run_script(path)
                after_run(runs)
                runs.undo()
        except CannotStay as error:
            parent.send(str(error))
        else:
            parent.send("")

    child = Child(main, ())
    try:
        return child.connection.recv()
    finally:
        child.join()


def test_a_global_with_slots_is_reset(tmp_path):
    script = """
        state = modelopt.STATE
        assert (state.buffers, state.depth, hasattr(state, "group")) == ({}, 0, False)
        state.buffers["amax"] = state.depth = state.group = 1
    """
    assert not run_twice(tmp_path, script)


def test_globals_are_reset_and_what_an_import_registered_stays(tmp_path):
    script = """
        assert modelopt.ARGS is None and modelopt.TRACKER.total == 0
        modelopt.ARGS = os.environ["RANK"]
        modelopt.Tracker.total = modelopt.TRACKER.total = 5
        modelopt.REGISTRY["layers"].append("script")
        import modelopt.lazy
        assert sorted(modelopt.lazy.REGISTRY["layers"]) == ["lazy", "script"]
        assert modelopt.cached_args() == os.environ["RANK"]
    """
    assert not run_twice(tmp_path, script)


def test_each_patch_is_applied_once(tmp_path):
    script = """
        import functools, patches_on_import, patch_library, add_on, helper
        add_on.apply()
        patch_library.HOOKS.append(lambda: None)
        assert modelopt.Tracker is add_on.Tracker and len(patch_library.HOOKS) == 1
        assert modelopt.loss() == 4 and helper.RANK == os.environ["RANK"]
        torch.add = functools.partial(torch.add, torch.ones(()))
        torch.nn.modules.module.register_module_forward_hook(lambda _, __, output: output * 3)
        if not hasattr(torch, "is_patched"):
            torch.is_patched, plain = True, torch.nn.ReLU.forward
            torch.nn.ReLU.forward = lambda self, x: plain(self, x) * 5
        assert torch.nn.ReLU()(torch.add(1)) == 30
    """
    assert not run_twice(tmp_path, script)


def test_processes_files_and_registered_state_do_not_double(tmp_path):
    script = """
        import everstep, fcntl, multiprocessing, psutil, subprocess
        assert not psutil.Process().children()
        subprocess.Popen(["sleep", "60"])
        fcntl.flock(file := open(__file__), fcntl.LOCK_EX | fcntl.LOCK_NB)
        everstep.register_state("average", torch.nn.Linear(1, 1))
        loader = torch.utils.data.DataLoader([1], num_workers=1, multiprocessing_context="fork")
        batches = iter(loader)
    """
    assert not run_twice(tmp_path, script)


@pytest.mark.chaos
def test_a_compiled_function_is_not_compiled_again(tmp_path):
    script = """
        assert torch.compile(modelopt.fused, backend="aot_eager")(torch.zeros(1)) == 1
        graphs = torch._dynamo.utils.counters["stats"]["unique_graphs"]
        assert vars(sys).setdefault("graphs", graphs) == graphs > 0
    """
    assert not run_twice(tmp_path, script)


@pytest.mark.parametrize(
    ("script", "reason"),
    [
        ("import patch_library; patch_library.apply()", "patch_library patches modelopt.loss"),
        ("import helper, modelopt.lazy", "the script's code into modelopt.lazy.loss"),
        ("import knows_rank", "knows_rank reads RANK"),
        (
            "from threading import *; Thread(None, Event().wait, 'monitor').start()",
            "thread 'monitor' is still running",
        ),
    ],
)
def test_a_run_that_cannot_be_undone_says_why(tmp_path, script, reason):
    assert reason in run_twice(tmp_path, script)


@pytest.mark.parametrize(
    ("script", "reason"),
    [
        ("modelopt.loss = modelopt.fused", "only the script sets modelopt.loss"),
        ("modelopt.ARGS = False", "only the script sets modelopt.ARGS"),
        ("import patches_on_import", "only the script sets modelopt.loss"),
        ("os.environ['ROUTER'] = 'new'", "only the script sets ROUTER"),
        ("os.environ.update(NVTE_FUSES='1', OTHER='1'); modelopt.fused = lambda: 0", ""),
    ],
)
def test_megatron_runs_ahead_only_if_its_imports_need_nothing_of_the_script(
    tmp_path, script, reason
):
    def check(runs):
        if why := runs.why_not_ahead(passed_on=re.compile("NVTE_")):
            raise CannotStay(why)

    assert run_twice(tmp_path, f"{script}; import modelopt.lazy", check).split(";")[0] == reason


@pytest.mark.parametrize("is_flipped_back", [True, False])
def test_a_rank_stays_only_if_torchs_switches_are_as_in_training(tmp_path, is_flipped_back):
    script = f"""
        from everstep.trainer.features.in_place import switches
        torch.backends.cuda.matmul.allow_tf32 = True
        switches.note()
        torch.backends.cuda.matmul.allow_tf32 = False
        torch.backends.cuda.matmul.allow_tf32 = {is_flipped_back}
    """
    why = "the script has changed torch.backends.cuda.matmul.allow_tf32 while it trained"
    assert run_twice(tmp_path, script) == ("" if is_flipped_back else why)


def test_userbuffers_are_destroyed_or_the_rank_gives_up(tmp_path):
    script = "from transformer_engine.pytorch.module import base; base.initialize_ub()"
    assert not run_twice(tmp_path, script)
    kept_alive = f"{script}; vars(sys)['kept'] = base._ub_communicators"
    assert "CommOverlap still shares memory" in run_twice(tmp_path, kept_alive)
