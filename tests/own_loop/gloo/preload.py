"""The imports of these tests' fork server: those of a worker, and all modules in this directory.

Otherwise each rank would read the test's module and its helpers, and compile them if no bytecode is
cached. That takes longer than most tests compute.
"""

from __future__ import annotations

import importlib
import sys
from pathlib import Path

# Context parallelism imports it in the first step, which takes each rank over a second.
import torch.nn.attention.bias

import everstep.trainer.own_loop.step.preload
from everstep.trainer.inspection.model import reply
from everstep.trainer.model import in_subprocess

HERE = Path(__file__).parent

# As pytest does, under whose names functions are pickled.
sys.path[:0] = [str(HERE), str(HERE.parents[1] / "unit")]
for path in sorted(HERE.glob("*.py")):
    if path.stem not in ("conftest", Path(__file__).stem):
        importlib.import_module(path.stem)

in_subprocess._ask = reply


__all__ = ["everstep", "torch"]
