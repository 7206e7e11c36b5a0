"""Gives a job a /dev/shm of its own, so that a test sees its leaks and nobody else's files.

    python -m tests.support.shared_memory FOLDER COMMAND...

runs a command for which /dev/shm is FOLDER. This takes a mount namespace, which needs root or
`unshare --map-root-user`. Without that right the job uses the machine's /dev/shm, the folder stays
empty, and `warn_unless_isolated` says that leaks were not checked.
"""

import os
import subprocess
import sys
import warnings
from contextlib import suppress
from pathlib import Path

from everstep.elastic.linux.system_calls import call

CLONE_NEWNS = 0x20000
MS_BIND, MS_REC, MS_PRIVATE = 0x1000, 0x4000, 0x40000


def isolate(folder):
    """Make a new `folder` the /dev/shm of this thread, and of the processes that it starts."""
    folder.mkdir()
    with suppress(PermissionError):
        call("unshare", CLONE_NEWNS)
        # Otherwise the next mount would propagate to the rest of the machine.
        call("mount", b"none", b"/", b"", MS_REC | MS_PRIVATE, b"")
        call("mount", os.fsencode(folder), b"/dev/shm", b"", MS_BIND, b"")


def isolated(folder):
    """The words that go before a command for which /dev/shm is a new `folder`."""
    return sys.executable, "-m", __name__, str(folder)


def warn_unless_isolated(scratch):
    """Warn if `isolate` has no effect on this machine. `scratch` is an existing folder."""
    folder = scratch / "shm-probe"
    if subprocess.run([*isolated(folder), "test", "/dev/shm", "-ef", folder]).returncode:
        warnings.warn("leaks in /dev/shm are not checked: mounting needs root", stacklevel=2)


if __name__ == "__main__":
    isolate(Path(sys.argv[1]))
    os.execvp(sys.argv[2], sys.argv[2:])
