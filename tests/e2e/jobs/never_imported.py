"""Imported by a fork server that is never to be done with its imports."""

import os
import signal
from pathlib import Path

with Path(os.environ["EVERSTEP_TEST_REACHED"]).open("w"):
    pass
signal.pause()
