"""Run a command on stub GPUs, with the CUDA build of torch that is on PYTHONPATH.

The exit code is the command's. If the stubs report collectives that do not match, a shared stream
or a function that they lack, the reports are printed at the end and the exit code is 3.
"""

import os
import sys

from tests.emulator.__main__ import main
from tests.stub_gpus.level import variables

if __name__ == "__main__":
    sys.exit(main(__package__, __doc__, prepare=lambda: os.environ.update(variables())))
