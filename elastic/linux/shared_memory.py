"""What a process leaves in /dev/shm if it is killed, and what to say if there is no room.

Under torchrun, processes exit in order and clean up. Most of everstep's are killed or exit at once,
so whoever waits for one removes its files.
"""

from __future__ import annotations

import os
import signal
from _posixshmem import shm_unlink  # type: ignore[import-not-found]
from contextlib import suppress
from pathlib import Path
from typing import Final

FOLDER: Final = Path("/dev/shm")
FULL_BYTES: Final = 1 << 20
"""With less room, the folder counts as full. The process that has died may have freed some."""


def name_semaphores() -> None:
    """Give multiprocessing's semaphores names by which `remove_files_of` finds them."""
    import multiprocessing

    vars(multiprocessing.current_process())["_config"]["semprefix"] = f"/{_prefix(os.getpid())}"


def _prefix(pid: int) -> str:
    # Containers that share /dev/shm may have the same process IDs.
    return f"everstep-{Path('/proc/self/ns/pid').stat().st_ino}-{pid}"


def unregister_forks() -> None:
    """Have each fork of this process remove its file of OpenMP at once, whoever waits for it."""
    os.register_at_fork(after_in_child=lambda: _unregister(os.getpid()))


def _unregister(pid: int) -> None:
    """Remove the file by which LLVM's OpenMP would notice a second copy of itself in a process."""
    # Unlike `os.unlink`, this is hidden from the watches over the script's files.
    with suppress(OSError):
        shm_unlink(f"/__KMP_REGISTERED_LIB_{pid}_{os.getuid()}")


def remove_files_of(pid: int) -> None:
    """Remove a dead process's semaphores, and its file of OpenMP."""
    _unregister(pid)
    with suppress(OSError):
        for path in FOLDER.glob(f"sem.{_prefix(pid)}-*"):
            path.unlink()


def reap(pid: int, options: int = 0) -> tuple[int, int]:
    """Do what `os.waitpid` does, and remove the files of the process that has ended."""
    ended, status = os.waitpid(pid, options)
    if ended:
        remove_files_of(ended)
    return ended, status


def why_bus_error(status: int) -> str:
    """Return a clause if a full /dev/shm explains an exit code or negated signal, or else ""."""
    with suppress(OSError):
        space = os.statvfs(FOLDER)
        is_full = space.f_blocks and space.f_bavail * space.f_frsize < FULL_BYTES
        if status == -signal.SIGBUS and is_full:
            size = space.f_blocks * space.f_frsize / 1e6
            return f"{FOLDER} ({size:,.0f} MB) is full, so empty or enlarge it"
    return ""
