"""The table of flags that load, save, exit or evaluate covers the installed Megatron and Bridge."""

import os
import subprocess
import sys
from argparse import Namespace

from everstep.trainer.config.checkpoint_flags import FLAGS, Treatment, given, trains_nothing
from everstep.trainer.hooks.arguments import remove_conflicts
from tests.emulator.environment import variables
from tests.gpu.stock_megatron.bridge import with_bridge

LIST_FLAGS = """
from argparse import ArgumentParser
from dataclasses import fields
from megatron.bridge.training import config
from megatron.training import arguments

parser = arguments._add_validation_args(arguments._add_checkpointing_args(ArgumentParser()))
names = list(vars(parser.parse_args([])))
names += [it.name for it in fields(config.CheckpointConfig) + fields(config.ValidationConfig)]
others = list(vars(arguments.add_megatron_arguments(ArgumentParser()).parse_args([])))
others += [it.name for it in fields(config.TrainingConfig)]
print("FLAGS", *names, *(name for name in others if name.startswith("exit_")))
"""
KNOWN = " ".join(FLAGS.values()).split()


def test_every_flag_of_megatron_and_bridge_has_one_treatment():
    with with_bridge():
        environment = os.environ | variables(1, transformer_engine=True)
    command = [sys.executable, "-c", LIST_FLAGS]
    listed = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    assert listed.returncode == 0, listed.stderr
    names = listed.stdout.rpartition("FLAGS")[2].splitlines()[0].split()
    assert {"ckpt_step", "load_optim", "skip_train", "exit_interval"} <= set(names)
    assert not {name for name in names if name not in KNOWN and f"no_{name}" not in KNOWN}
    assert len(KNOWN) == len(set(KNOWN))


def test_only_overruled_flags_are_switched_off():
    remove_conflicts(args := Namespace(**dict.fromkeys(KNOWN, True)))
    off = {name for name, value in vars(args).items() if not value}
    assert off <= set(FLAGS[Treatment.OVERRULED].split())


def test_bridges_fields_count_as_megatrons_flags():
    assert given(Treatment.RESETS, {"load_optim": False, "load_rng": True}) == ["--no-load-optim"]


def test_skip_train_keeps_the_hooks_only_for_rl():
    assert trains_nothing({"skip_train": True})
    assert not trains_nothing({"skip_train": True, "perform_rl_step": True})
