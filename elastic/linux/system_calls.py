"""System calls about processes and memory that Python lacks, everywhere or in some of its builds.

conda-forge builds Python for old versions of glibc, and so without `os.pidfd_open` and
`os.memfd_create`, on whatever system it runs.
"""

from __future__ import annotations

import ctypes
import os
import signal
import sys

PIDFD_OPEN = 434
"""Number of the system call, on all architectures."""
PR_SET_PDEATHSIG = 1
PR_SET_CHILD_SUBREAPER = 36
MFD_CLOEXEC = 1


def pidfd_open(pid: int) -> int:
    """A descriptor that becomes readable when the process ends. Raises OSError."""
    if hasattr(os, "pidfd_open"):
        return os.pidfd_open(pid)
    return call("syscall", PIDFD_OPEN, pid, 0)


def memfd_create(name: str) -> int:
    """A descriptor of a new file that lies in memory; `name` is for people. Raises OSError."""
    if hasattr(os, "memfd_create"):
        return os.memfd_create(name)
    return call("memfd_create", name.encode(), MFD_CLOEXEC)


def end_with(parent: int) -> bool:
    """Let the kernel kill this process with its parent; False if that is gone already."""
    call("prctl", PR_SET_PDEATHSIG, signal.SIGKILL)
    return os.getppid() == parent


def adopt_orphans() -> None:
    """Become the parent of descendants whose parent ends from now on."""
    call("prctl", PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)


def call(function: str, *arguments: int | bytes) -> int:
    """Call a function of the C library that returns -1 where it fails. Raises OSError then."""
    result: int = getattr(ctypes.CDLL(None, use_errno=True), function)(*arguments)
    if result < 0:
        number = ctypes.get_errno()
        raise OSError(number, f"{function}: {os.strerror(number)}")
    return result


def as_child(*command: str, is_deaf: bool = False) -> tuple[str, ...]:
    """A command that the kernel kills with the thread that starts it. `is_deaf`: it ignores the
    signals by which a job is asked to end.

    A small program asks for that and then becomes the command: asking between fork and exec would
    run Python in the child of a process that has threads.
    """
    program = f"""
import ctypes, os, signal, sys
for name in {("SIGINT", "SIGTERM", "SIGUSR1", "SIGUSR2") if is_deaf else ()}:
    signal.signal(getattr(signal, name), signal.SIG_IGN)
ctypes.CDLL(None).prctl(1, {signal.SIGKILL:d})  # PR_SET_PDEATHSIG
if os.getppid() == {os.getpid()}:
    os.execv(sys.argv[1], sys.argv[1:])
"""
    return sys.executable, "-I", "-S", "-c", program, *command
