"""Python runs this file when it starts, if this directory is on PYTHONPATH."""

import os
import sys
from pathlib import Path

if "EMULATED_GPUS" in os.environ:
    # The checkout does not stay on the path, where it could hide modules of the command.
    sys.path.insert(0, str(Path(__file__).parents[3]))
    from tests.emulator.install import install

    del sys.path[0]
    install()
