"""The source of a script that trains with everstep's hooks or without them."""

from tests.gpu.stock_megatron.oracle import FOCAL

SCRIPT = f"""
import runpy
import megatron.training
from megatron.core.datasets import utils

# With this change, Megatron's wheel also runs and resumes without hooks.
utils.compile_helpers = lambda: None
runpy.run_path("{FOCAL}", run_name="__main__")
"""
