"""Takes the start of a job through an outage of its storage, and tells the user about it.

Errors that pass by themselves are retried. A call that hangs is waited for, as under torchrun.
Python runs no signal handler during such a call, so a thread ends the process in its place.
"""

from __future__ import annotations

import errno
import math
import os
import re
import select
import signal
import socket
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

from everstep.elastic.launch.signals import INTERRUPTED, interrupt, stop_signals
from everstep.elastic.linux.file_systems import check_answers, outage_in
from everstep.elastic.linux.spool import flush_logs
from everstep.elastic.linux.storage_waits import waits_below
from everstep.elastic.run_files.output import STDERR, last_line, prefixed
from everstep.health.formatting import duration

T = TypeVar("T")
LOOK_SECONDS = 1.0
HANG_LOOKS = 5
"""The looks in a row at which a thread must be in one wait. Thrice as many do if it wakes up."""
LONGEST_PAUSE_SECONDS = 5.0
"""Short enough for a node's card at the rendezvous to stay fresh."""
SIGNAL_SECONDS = 3.0
"""The time that a start which waits for storage gets to act on a signal by itself."""
REQUEUE_SECONDS = 45.0
"""How long before its time limit a start gives up. Slurm requeues no job that reaches it."""


class StartWatch:
    """The watch over a start that needs `folders`, and retries an error for `seconds`.

    If the cluster manager's signal or the end of `time_left` comes after an outage, `give_up` gets
    the reason, in any thread, and returns the code with which the process exits at once.
    """

    errors_outlasted = 0
    """How often storage has failed under any watch of this process."""

    def __init__(
        self,
        folders: Sequence[Path],
        seconds: float,
        who: str = "The job",
        output: int = STDERR,
        give_up: Callable[[str], int] | None = None,
        time_left: Callable[[], float] = lambda: math.inf,
    ) -> None:
        self.seconds = seconds
        self.outage = ""
        """The latest outage that has held up this start, if any has."""
        self.hangs = 0
        self._folders = list(folders)
        self._who = who
        self._output = output
        self._give_up = give_up
        self._time_left = time_left
        self._is_watching = False
        self._ending = threading.RLock()

    def also_needs(self, location: str) -> None:
        """Add a directory, unless `location` is a URL or is relative to the run directory."""
        if Path(location).is_absolute() and Path(location) not in self._folders:
            self._folders.append(Path(location))

    def outage_in(self, error: Exception) -> OSError | None:
        """Return the outage behind `error`, unless that may be a broken or full local disk."""
        outage = outage_in(error)
        if outage is None or outage.errno not in (errno.EIO, errno.ENOSPC):
            return outage
        named = [Path(it) for it in re.findall(r"(?<![^\s'])/[^\s':]+", str(error))]
        folders = [folder.absolute() for folder in self._folders]
        is_ours = any(a.is_relative_to(b) or b.is_relative_to(a) for a in named for b in folders)
        return outage if is_ours or not named else None

    def outlast(self, operation: Callable[[], T]) -> T:
        """Repeat `operation` during an outage. Raises its last error, or any other at once."""
        deadline = math.inf
        pause = LOOK_SECONDS / 4
        with self.watching():
            while True:
                began_at = time.monotonic()
                try:
                    self._check_folders()
                    return operation()
                except (OSError, ValueError) as error:
                    outage = self.outage_in(error)
                    if outage is None:
                        raise
                    StartWatch.errors_outlasted += 1
                    is_news = deadline == math.inf
                    # A refusal may come after retries of its own.
                    since = time.monotonic() if isinstance(error, OSError) else began_at
                    deadline = min(deadline, since + self.seconds)
                    self.outage = str(outage.strerror)
                    if time.monotonic() >= deadline:
                        raise
                    if is_news:
                        where = "".join(f" in {folder}" for folder in self._folders[:1])
                        self.say(
                            f"WARNING: {self._who} cannot start{where} while its storage fails, "
                            f"and keeps trying for {duration(self.seconds)}: {error}"
                        )
                time.sleep(pause)
                pause = min(2 * pause, LONGEST_PAUSE_SECONDS)

    def read(self, operation: Callable[[], T]) -> T:
        """Do what `outlast` does for an operation that may take unreadable files for missing."""

        def checked() -> T:
            try:
                found = operation()
            except (OSError, ValueError):
                self._check_folders()
                raise
            self._check_folders()
            return found

        return self.outlast(checked)

    def say(self, line: str) -> None:
        """Print a line where the user sees it, even if this process writes to a log."""
        self._write(prefixed(line))

    def say_last(self, outcome: str, exit_code: int) -> None:
        """Print there how the job has ended."""
        self._write(last_line(outcome, exit_code))

    def _write(self, line: str) -> None:
        with suppress(OSError):
            os.write(self._output, f"{line}\n".encode(errors="replace"))

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Report calls that hang during a `with` block, and keep the stop signals working."""
        if self._is_watching or threading.current_thread() is not threading.main_thread():
            yield
            return
        heard, told = socket.socketpair()
        told.setblocking(False)
        with told, ExitStack() as held:
            held.callback(told.shutdown, socket.SHUT_WR)
            held.callback(signal.set_wakeup_fd, signal.set_wakeup_fd(told.fileno()))
            for number in {*stop_signals()} - {signal.SIGINT} if self._give_up else ():
                before = signal.getsignal(number)
                signal.signal(number, partial(self._on_signal, before))
                held.callback(signal.signal, number, before)
            threading.Thread(target=self._watch, args=(heard,), name="start", daemon=True).start()
            self._is_watching = True
            try:
                yield
            finally:
                self._is_watching = False

    def _check_folders(self) -> None:
        for folder in self._folders:
            check_answers(folder)

    def _on_signal(self, before: Any, number: int, _frame: object) -> None:
        if self.outage:
            self._exit(number)
        signal.signal(number, before)
        signal.raise_signal(number)

    def _watch(self, heard: socket.socket) -> None:
        looks: list[dict[int, int]] = []
        has_hung = False
        received = 0
        overdue_at = math.inf
        with heard:
            poll = select.poll()
            poll.register(heard, select.POLLIN)
            while True:
                # The kernel leaves a signal to the blocked main thread, unless another unmasks it.
                mask = signal.pthread_sigmask(signal.SIG_BLOCK, stop_signals())
                signal.pthread_sigmask(signal.SIG_SETMASK, mask)
                if poll.poll(1000 * LOOK_SECONDS):
                    number = heard.recv(1)
                    if not number:
                        return
                    if number[0] in stop_signals() and not received:
                        received = number[0]
                        overdue_at = time.monotonic() + SIGNAL_SECONDS
                    continue
                waits = {wait.thread: wait.sleeps for wait in waits_below(os.getpid())}
                looks = [*looks, waits][-3 * HANG_LOOKS :]
                hangs = _is_hang(looks)
                if hangs and not has_hung:
                    self.hangs += 1
                    self.outage = "it does not answer"
                    self.say(
                        f"WARNING: {self._who} waits for storage that does not answer, and starts "
                        "once it does. Check the mounts of the run directory, --save and the code."
                    )
                has_hung = hangs
                if time.monotonic() > overdue_at and waits:
                    self._exit(received)
                if self.outage and self._time_left() < REQUEUE_SECONDS:
                    self._exit(0)

    def _exit(self, number: int) -> None:
        """End the process for a signal or, with 0, for the time limit."""
        with self._ending:
            cause = signal.Signals(number).name if number else "the time limit"
            why = f"{self._who} was still held up by its storage at {cause}"
            why += f" ({self.outage or 'it does not answer'})."
            if self._give_up is not None and number != signal.SIGINT:
                code = self._give_up(why)
            else:
                code = INTERRUPTED if signal.getsignal(number) is interrupt else 128 + number
                self.say_last(f"interrupted: {why}", code)
            flush_logs()
            os._exit(code)


def _is_hang(looks: Sequence[dict[int, int]]) -> bool:
    """Judge the latest looks, each of which says how often the waiting threads have slept."""
    return any(
        sum(look.get(thread) == sleeps for look in looks) >= HANG_LOOKS
        # Lustre wakes a waiting thread now and then, but far less often than slow storage answers.
        or (
            sum(thread in look for look in looks) >= 3 * HANG_LOOKS
            and sleeps - looks[0][thread] <= 2 * len(looks)
        )
        for thread, sleeps in looks[-1].items()
    )
