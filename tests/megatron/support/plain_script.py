"""The source of a script that trains with everstep's hooks or without them."""

from tests.gpu.stock_megatron.oracle import FOCAL

SCRIPT = f"""
import pathlib, runpy
import megatron.training
from megatron.core import safe_globals
from megatron.core.datasets import utils

# With these two changes, Megatron's wheel also runs and resumes without hooks.
utils.compile_helpers = lambda: None
safe_globals.SafeDCPUnpickler._SAFE_CLASSES |= {{(pathlib.PosixPath.__module__, "PosixPath")}}
runpy.run_path("{FOCAL}", run_name="__main__")
"""
