"""The probe of `everstep verify` keeps a Python process away from the real checkpoints."""

import os
import subprocess
import sys

import msgspec
import pytest

from everstep.trainer.verify.command import Command
from everstep.trainer.verify.jobs import STARTUP
from everstep.trainer.verify.orders import VARIABLE, Orders, Schedule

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
    orders = Orders(str(folder / "job"), Schedule(), 1, Command(arguments, 1).protected)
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
