"""A thread that calls C functions at another process's request, even if it cannot get the GIL.

ctypes takes the GIL back after each call. But glibc's `makecontext` can make one call the successor
of another, so that a single `swapcontext` waits for a signal and then runs them all.
"""

from __future__ import annotations

import ctypes
import mmap
import platform
import signal
import threading
from collections.abc import Sequence
from typing import Any, Final

from everstep.elastic.linux.processes import family_of, read_proc

Call = tuple[Any, ...]
"""A function of a `ctypes.CDLL`, followed by its arguments, which are integers or addresses."""

libc: Final = ctypes.CDLL(None)
_NAME: Final = "tripwire"
_SIGNAL: Final = signal.SIGRTMAX - 1
"""Only threads of that name get it, and they block it, so the script's handlers play no part."""
_PR_SET_NAME: Final = 15
_TGKILL: Final = {"x86_64": 234, "aarch64": 131}.get(platform.machine(), -1)
_STACK_BYTES: Final = 8 << 20
"""As much as a thread has. Only the pages that a call touches take memory."""


class _Context(ctypes.Structure):
    """A `ucontext_t`, which begins alike on x86-64 and ARM64."""

    _fields_ = (
        ("flags", ctypes.c_ulong),
        ("successor", ctypes.c_void_p),
        ("stack", ctypes.c_void_p),
        ("stack_flags", ctypes.c_int),
        ("stack_bytes", ctypes.c_size_t),
        ("registers", ctypes.c_longdouble * 512),
    )


class Tripwire:
    """The thread, which lasts as long as its process, and the calls that `trip` sets off."""

    def __init__(self) -> None:
        self._mutex = (ctypes.c_long * 8)()
        self._first = _Context()
        self._python = _Context()
        self._kept: object = None
        self.set_calls([])
        is_named = threading.Event()
        threading.Thread(target=self._serve, args=[is_named], name=_NAME, daemon=True).start()
        is_named.wait()

    def set_calls(self, calls: Sequence[Call]) -> None:
        """Replace the calls. If the old ones are running, this waits for their end."""
        libc.pthread_mutex_lock(self._mutex)
        try:
            unlock = libc.pthread_mutex_unlock, ctypes.addressof(self._mutex)
            self._kept = _chain(self._first, [*calls, unlock], self._python)
        finally:
            libc.pthread_mutex_unlock(self._mutex)

    def _serve(self, is_named: threading.Event) -> None:
        signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        libc.prctl(_PR_SET_NAME, _NAME.encode())
        is_named.set()
        signals = (ctypes.c_ulong * 16)()
        libc.sigaddset(signals, _SIGNAL)
        number = ctypes.c_int()
        wait = libc.sigwait, ctypes.addressof(signals), ctypes.addressof(number)
        lock = libc.pthread_mutex_lock, ctypes.addressof(self._mutex)
        while True:
            _kept = _chain(start := _Context(), [wait, lock], self._first)
            libc.swapcontext(ctypes.byref(self._python), ctypes.byref(start))
            self.set_calls([])


def trip(pid: int) -> None:
    """Set off the tripwires of a process and its descendants, since it may be a wrapper."""
    for process, threads in family_of(pid):
        for thread in threads:
            if read_proc(f"{thread}/comm").strip() == _NAME:
                libc.syscall(_TGKILL, process, int(thread.rpartition("/")[2]), _SIGNAL)


def _chain(first: _Context, calls: Sequence[Call], successor: _Context) -> object:
    """Let `first` run `calls` and then `successor`. The result must live until they have run."""
    contexts = [first, *(_Context() for _ in calls[1:])]
    stacks = [mmap.mmap(-1, _STACK_BYTES, mmap.MAP_PRIVATE) for _ in calls]
    # A context runs with the signal mask under which it was made.
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, {_SIGNAL})
    try:
        for (function, *arguments), context, following, stack in zip(
            calls, contexts, [*contexts[1:], successor], stacks, strict=True
        ):
            libc.getcontext(ctypes.byref(context))
            context.successor = ctypes.addressof(following)
            context.stack = ctypes.addressof(ctypes.c_char.from_buffer(stack))
            context.stack_bytes = _STACK_BYTES
            words = map(ctypes.c_void_p, arguments)
            libc.makecontext(ctypes.byref(context), function, len(arguments), *words)
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
    return contexts, stacks
