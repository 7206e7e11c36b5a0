"""The probe of `everstep verify` keeps a Python process away from the real checkpoints."""

import os
import pickle
import subprocess
import sys

import msgspec
import pytest

from everstep.elastic.linux import landlock
from everstep.trainer.cli.verify import MIN_STEPS
from everstep.trainer.tools.verify.command import Command
from everstep.trainer.tools.verify.jobs import STARTUP, Node
from everstep.trainer.tools.verify.orders import VARIABLE, Orders, Schedule
from everstep.trainer.tools.verify.writable import writable_folders

FORK = {
    "megatron/__init__.py": "",
    "megatron/training/arguments.py": "from argparse import Namespace\n"
    "def parse_args(**flags): return Namespace(**flags)",
    "megatron/bridge/training/config.py": "def runtime_config_update(cfg): pass",
    "wandb.py": "def init(dir=None, mode=None): return mode",
    "sitecustomize.py": "import sys; sys.is_customized = True",
    "real/weights": "precious",
}
IMPORTS = """import os, shutil, sys, wandb
from pathlib import Path
from types import SimpleNamespace
from megatron.bridge.training.config import runtime_config_update
from megatron.training.arguments import parse_args
"""


def problem_of(folder, program, *arguments):
    """Run a program with the probe, and return why the probe stopped it, or None."""
    orders = Orders(str(folder / "job"), Schedule(MIN_STEPS), 1, Command(arguments, 1).protected)
    for name, text in (FORK | {"job/orders": msgspec.json.encode(orders).decode()}).items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)
    path = os.pathsep.join(map(str, [STARTUP, folder, *sys.path]))
    environment = os.environ | {VARIABLE: f"{folder}/job/orders", "PYTHONPATH": path}
    ended = subprocess.run([sys.executable, "-c", IMPORTS + program], cwd=folder, env=environment)
    assert bool(ended.returncode) == bool(orders.ending())
    assert [file.read_text() for file in (folder / "real").iterdir()] == ["precious"]
    return orders.ending()


def test_a_save_that_the_script_assigns_is_redirected_and_found_by_its_restart(tmp_path):
    program = """
args = parse_args(save=None, load=None, train_iters=10**6, wandb_project="real")
args.save = "real"
args.load = args.save
assert Path(args.load, "weights").read_text() and args.train_iters == 10**6
os.makedirs(args.save)
Path(args.save, "latest_checkpointed_iteration.txt").touch()
assert parse_args(save="real", load="real/").load == args.save
assert parse_args(save="real", load="base").load == "base"
assert not args.wandb_project and wandb.init(mode="online") == "disabled"
assert sys.is_customized
"""
    assert problem_of(tmp_path, program) is None


def test_a_restart_finds_its_checkpoint_if_the_script_appends_to_save_and_load(tmp_path):
    program = """
for start in range(2):
    args = parse_args(save="real", load="real")
    args.save += "/experiment"
    args.load += "/experiment"
    assert (args.load == args.save) == start
    os.makedirs(args.save, exist_ok=True)
    Path(args.save, "latest_checkpointed_iteration.txt").touch()
"""
    assert problem_of(tmp_path, program) is None


def test_a_bridge_config_is_redirected(tmp_path):
    program = """
saves, logger = SimpleNamespace(save="real"), SimpleNamespace(tensorboard_dir="real/board")
runtime_config_update(SimpleNamespace(checkpoint=saves, logger=logger))
os.makedirs(saves.save), os.makedirs(logger.tensorboard_dir)
"""
    assert problem_of(tmp_path, program) is None


@pytest.mark.parametrize(
    "write",
    [
        "open('real/weights', 'w')",
        "os.remove('real/weights')",
        "shutil.rmtree('real')",
        "os.mkdir('real/iter_1')",
        "os.rename('real', 'old')",
    ],
)
def test_a_write_to_the_real_save_is_stopped_with_a_remedy(tmp_path, write):
    assert "@SCRATCH@" in problem_of(tmp_path, write, f"--save={tmp_path}/real")


def test_the_directory_of_non_persistent_checkpoints_is_redirected_and_protected(tmp_path):
    program = """
args = parse_args(non_persistent_global_ckpt_dir="real")
os.makedirs(args.non_persistent_global_ckpt_dir)
"""
    flag = f"--non-persistent-global-ckpt-dir={tmp_path}/real"
    assert problem_of(tmp_path, program, flag) is None
    assert "@SCRATCH@" in problem_of(tmp_path, "shutil.rmtree('real')", flag)


@pytest.mark.parametrize(
    "program",
    [
        "print('!', end='', file=open('real/weights', 'a'), flush=True)\n"
        "assert Path('real/weights').read_text() == 'precious!'",
        "Path('real/new').write_text('1'); os.replace('real/new', 'real/weights')\n"
        "assert open('real/weights').read() == '1' and os.listdir('real') == ['weights']",
        "shutil.rmtree('real'); os.makedirs('real/a'); shutil.copy2('wandb.py', 'real/a')\n"
        "assert [*Path('real').rglob('*.py')] == [Path('real/a/wandb.py')]",
        "os.symlink(Path('real').absolute(), 'last')\n"
        "assert Path('last/weights').read_text() == 'precious'\n"
        "Path('last/weights').write_text('1'); assert Path('real/weights').read_text() == '1'",
        "os.link('real/weights', 'twin'); os.truncate('twin', 0); os.remove('real/weights')",
        "os.makedirs('real/today'); os.chdir('real/today'); Path('log').touch()",
        "import sqlite3; sqlite3.connect('real/runs.db').execute('create table t (a)')",
        "open(f'/proc/self/fd/{os.memfd_create(\"log\")}', 'r+')",
        "import tempfile; tempfile.NamedTemporaryFile(dir='real', delete=False)",
        "Path('real/index').write_text('1')\n"
        "assert not os.system(sys.executable + ''' -c 'open(\"real/index\")' ''')",
    ],
)
def test_other_files_change_only_for_the_jobs_own_processes(tmp_path, program):
    assert problem_of(tmp_path, program) is None


def test_the_probe_returns_to_a_module_that_is_imported_anew(tmp_path):
    program = """
del sys.modules["wandb"]
import wandb as again
assert again is not wandb and again.init(mode="online") == "disabled"
"""
    assert problem_of(tmp_path, program) is None


def test_a_warm_up_reads_the_jobs_copies_and_changes_none(tmp_path):
    program = """
from everstep.trainer.features.warm_up.isolation import Isolation
Path("real/index").write_text("1")
isolation = Isolation("the script")
Path("real/index").write_text("2")
assert Path("real/index").read_text() == "1"
isolation.end()
print("3", end="", file=open("real/index", "a"), flush=True)
assert Path("real/index").read_text() == "13"
"""
    assert problem_of(tmp_path, program) is None


@pytest.mark.skipif(landlock.version() < 2, reason="The kernel has no Landlock.")
def test_other_programs_may_write_only_to_temporary_files_and_caches(tmp_path, monkeypatch):
    (tmp_path / "average").write_text("precious")
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.setenv("KERNEL_CACHE_DIR", str(tmp_path / "kernels"))
    script = f"mktemp && touch $KERNEL_CACHE_DIR/built && echo 1 > {tmp_path}/average"
    command = Command(["/bin/sh", "-c", script], 1)
    orders = Orders(
        str(tmp_path / "verify/job"), Schedule(MIN_STEPS), 1, writable=writable_folders(command)
    )
    # A node ends all children of its process.
    program = (
        "import pickle, sys; Node, folder, *job = pickle.load(sys.stdin.buffer); "
        "print(Node(folder, 0, 1).train(*job))"
    )
    job = pickle.dumps((Node, tmp_path / "verify", "Training", command.script, orders))
    assert b"@SCRATCH@" in subprocess.check_output([sys.executable, "-c", program], input=job)
    assert (tmp_path / "kernels/built").exists()
    assert (tmp_path / "average").read_text() == "precious"
