"""The environment of a test's processes: emulated or stub GPUs, and perhaps Transformer Engine."""

import os
from importlib import import_module
from pathlib import Path

from everstep.trainer.tools.emulator import environment
from everstep.trainer.tools.emulator.build import CannotEmulate
from everstep.trainer.tools.emulator.engine import WORKSPACE_SIZE
from tests.add_ons import how_to_install
from tests.emulator.install import has_stubs

TRANSFORMER_ENGINE = "EMULATED_TRANSFORMER_ENGINE"
"""The variable that tells the tests' fork servers whether `ENGINE` is on the path."""
SMALL_WORKSPACES = "1024"
"""Beside workspaces of the real size, a tiny model could leak unnoticed."""
STARTUP = Path(__file__).with_name("startup")
ENGINE = environment.ENGINE


def level():
    """The module that provides GPUs: the emulator, except under `python -m tests.stub_gpus`."""
    return import_module("tests.stub_gpus.level" if has_stubs() else "tests.emulator.level")


def variables(gpus, *, transformer_engine=False):
    """What to add to the environment. Raises CannotEmulate if this machine lacks something."""
    own = level().variables()
    if transformer_engine and not (ENGINE / "transformer_engine").exists():
        raise CannotEmulate(f"Transformer Engine is not in {ENGINE}. {how_to_install('engine')}")
    shared = environment.variables(gpus, [STARTUP, *[ENGINE] * transformer_engine])
    workspaces = {WORKSPACE_SIZE: os.environ.get(WORKSPACE_SIZE, SMALL_WORKSPACES)}
    return own | shared | workspaces | {TRANSFORMER_ENGINE: "1" if transformer_engine else ""}


def emulated_gpus(gpus, *, transformer_engine=False):
    """Processes that are started within it have so many GPUs. It raises EmulatorReported."""
    return environment.applied(variables(gpus, transformer_engine=transformer_engine))
