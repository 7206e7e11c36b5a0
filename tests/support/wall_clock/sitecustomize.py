"""A wall clock that a test can set, in every Python process with this directory on PYTHONPATH.

Python imports this module when it starts. The file that EVERSTEP_TEST_CLOCK names holds the clock's
offset in seconds, as a float64. All processes map that file into their memory.
"""

import mmap
import os
import struct
import time
from pathlib import Path

_true_time = time.time  # noqa: TID251
with Path(os.environ["EVERSTEP_TEST_CLOCK"]).open("rb") as _file:
    _ahead = mmap.mmap(_file.fileno(), 0, access=mmap.ACCESS_READ)


def set_time() -> float:
    """Seconds since the epoch, as the test wants them."""
    (ahead,) = struct.unpack("d", _ahead[:8])
    return _true_time() + float(ahead)


time.time = set_time  # noqa: TID251
