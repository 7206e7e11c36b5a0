"""Storage whose reads fail with an I/O error."""

import builtins
import errno
import io
import math
import os
from contextlib import contextmanager
from unittest.mock import patch


def io_error(path):
    return OSError(errno.EIO, os.strerror(errno.EIO), str(path))


@contextmanager
def failing_reads(suffix, times=math.inf):
    """Opening a file whose name ends with `suffix` fails so many times."""
    real = io.open

    def failing(file, *args, **kwargs):
        nonlocal times
        if times and str(file).endswith(suffix):
            times -= 1
            raise io_error(file)
        return real(file, *args, **kwargs)

    with patch.object(io, "open", failing), patch.object(builtins, "open", failing):
        yield
