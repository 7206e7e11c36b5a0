"""pretrain_numbered.py with the hybrid model of --hybrid-layer-pattern instead of its GPT."""

import runpy
from pathlib import Path

from megatron.training import argument_utils

argument_utils.gpt_config_from_args = argument_utils.hybrid_config_from_args
runpy.run_path(str(Path(__file__).with_name("pretrain_numbered.py")), run_name="__main__")
