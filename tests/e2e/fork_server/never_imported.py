"""A module whose import never finishes, to test a fork server that hangs."""

import os
import signal
from pathlib import Path

with Path(os.environ["EVERSTEP_TEST_REACHED"]).open("w"):
    pass
signal.pause()
