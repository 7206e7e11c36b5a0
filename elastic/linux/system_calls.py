"""Linux system calls for processes and memory that some or all builds of Python lack.

conda-forge builds Python against an old glibc, so its Python has neither `os.pidfd_open` nor
`os.memfd_create`, even on a recent system.
"""

from __future__ import annotations

import ctypes
import errno
import mmap
import os
import signal
import sys
from pathlib import Path

PIDFD_OPEN = 434
"""The number of the pidfd_open system call, which is the same on all architectures."""
PR_SET_PDEATHSIG = 1
PR_SET_CHILD_SUBREAPER = 36
MFD_CLOEXEC = 1


def pidfd_open(pid: int) -> int:
    """Return a file descriptor that becomes readable when the process exits. Raises OSError."""
    try:
        if hasattr(os, "pidfd_open"):
            return os.pidfd_open(pid)
        return call("syscall", PIDFD_OPEN, pid, 0)
    except OSError as error:
        if error.errno in (errno.ENOSYS, errno.EPERM):
            error.strerror = (
                "everstep needs the system call pidfd_open. Use Linux 5.3 or newer, and in a "
                "container, a seccomp profile that allows the call."
            )
        raise


def memfd_create(name: str) -> int:
    """Create an anonymous file in memory, and return its descriptor.

    `name` is only a label for debugging. Raises OSError.
    """
    if hasattr(os, "memfd_create"):
        return os.memfd_create(name)
    return call("memfd_create", name.encode(), MFD_CLOEXEC)


def is_cached(path: Path, offset: int) -> bool:
    """Return whether a file's byte is in the page cache, after a new `open`. Raises OSError.

    Linux always says so to a user who may not write the file.
    """
    page = offset - offset % mmap.PAGESIZE
    with (
        path.open("rb") as file,
        mmap.mmap(file.fileno(), 1, access=mmap.ACCESS_COPY, offset=page) as mapped,
    ):
        address = ctypes.addressof(ctypes.c_char.from_buffer(mapped))
        state = ctypes.c_ubyte()
        call("mincore", ctypes.c_void_p(address), ctypes.c_size_t(1), ctypes.byref(state))
    return bool(state.value & 1)


def end_with(parent: int) -> bool:
    """Have the kernel kill this process when its parent exits.

    Returns False if the parent has already exited.
    """
    call("prctl", PR_SET_PDEATHSIG, signal.SIGKILL)
    return os.getppid() == parent


def adopt_orphans() -> None:
    """Make this process a subreaper, which becomes the parent of its orphaned descendants."""
    call("prctl", PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)


def call(function: str, *args: object) -> int:
    """Call a function of the C library, and raise OSError if it returns a negative result."""
    result: int = getattr(ctypes.CDLL(None, use_errno=True), function)(*args)
    if result < 0:
        number = ctypes.get_errno()
        raise OSError(number, f"{function}: {os.strerror(number)}")
    return result


def as_child(*command: str, ignores_stop_signals: bool = False) -> tuple[str, ...]:
    """Wrap a command so that the kernel kills it when the thread that started it exits.

    With `ignores_stop_signals`, the command ignores the signals that ask a job to stop.

    A small wrapper program calls prctl and then executes the command. Calling prctl between fork
    and exec would run Python in the child of a multithreaded process, which is unsafe.
    """
    program = f"""
import ctypes, os, signal, sys
for name in {("SIGINT", "SIGTERM", "SIGUSR1", "SIGUSR2") if ignores_stop_signals else ()}:
    signal.signal(getattr(signal, name), signal.SIG_IGN)
ctypes.CDLL(None).prctl(1, {signal.SIGKILL:d})  # PR_SET_PDEATHSIG
if os.getppid() == {os.getpid()}:
    os.execv(sys.argv[1], sys.argv[1:])
"""
    return sys.executable, "-I", "-S", "-c", program, *command
