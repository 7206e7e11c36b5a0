"""`with_workarounds.py SCRIPT FLAGS` runs a script with only everstep's fixes for Megatron."""

import runpy
import sys
from pathlib import Path

from everstep.trainer.hooks import hooks
from everstep.trainer.hooks.workarounds import WORKAROUNDS

hooks.install(WORKAROUNDS)
sys.argv = sys.argv[1:]
sys.path.insert(0, str(Path(sys.argv[0]).parent))
runpy.run_path(sys.argv[0], run_name="__main__")
