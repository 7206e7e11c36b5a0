"""Retries an operation on storage with exponential backoff."""

from __future__ import annotations

import errno
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Final, TypeVar

from everstep.health.formatting import duration

T = TypeVar("T")

FIRST_PAUSE_SECONDS = 0.25
LONGEST_PAUSE_SECONDS = 30.0
IN_RANK_SECONDS: Final = 20.0
"""The longest time for which a rank retries while its peers wait. The controller then takes over,
and restarts the load until checkpoint.timeout_seconds have passed."""

_ABOUT_THE_PATH: Final = (
    *(errno.ENOENT, errno.ENOTDIR, errno.EISDIR, errno.EEXIST),
    *(errno.EACCES, errno.EPERM, errno.ELOOP, errno.ENAMETOOLONG),
)


class StorageUnreadable(Exception):
    """Raised when storage fails a read, which says nothing about the state that is stored there.

    It is not an OSError, which `os.path.exists` and its like would take for a missing file.
    """


def is_transient(error: OSError) -> bool:
    """Return whether the storage itself failed, as opposed to a wrong path or wrong contents.

    This is wider than `log_copier.OUTAGES`. Only storage was called here, so an unknown error is
    its failure too, and must not pass for damage of what is stored.
    """
    if error.errno is None:
        return isinstance(error, ConnectionError | TimeoutError)
    return error.errno not in _ABOUT_THE_PATH


def retried(
    operation: Callable[[], T],
    what: str,
    seconds: float,
    may_pass: Callable[[OSError], bool] = is_transient,
) -> T:
    """Call `operation` until it succeeds. Raises its last OSError once `seconds` have passed.

    An error for which `may_pass` is false is raised at once. `what` names the operation in the
    warnings, as in "Reading /ckpt".
    """
    deadline = time.monotonic() + seconds
    pause = FIRST_PAUSE_SECONDS
    while True:
        try:
            return operation()
        except OSError as error:
            left = deadline - time.monotonic()
            if left <= 0 or not may_pass(error):
                raise
            warning = f"WARNING: {what} failed, and is retried for up to {duration(left)}: {error}"
        # The log may be on the same storage.
        with suppress(OSError):
            print(f"everstep: {warning}", file=sys.stderr, flush=True)
        time.sleep(min(pause, left))
        pause = min(2 * pause, LONGEST_PAUSE_SECONDS)
