"""Finds the installed Megatron, a script for it, and the optional packages."""

import sys
from importlib.util import find_spec
from pathlib import Path

from tests.add_ons import add_on
from tests.emulator import ROOT

PLAIN = ROOT / "tests/gpu/stock_megatron/pretrain_plain.py"


def find_optional_packages():
    """`make conda-setup` installs TensorBoard, W&B and transformers there."""
    sys.path.append(str(add_on("optional")))


def installed():
    return Path(find_spec("megatron").submodule_search_locations[0]).parent
