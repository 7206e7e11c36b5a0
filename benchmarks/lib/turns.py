"""Runs two jobs in turns on one machine, so that changes in its speed affect both alike.

The speed of a shared machine changes by 10% within a minute, in wall time and in CPU time. So
consecutive runs cannot show a difference of 1%. Here both jobs are alive, and all processes of one
job are stopped with SIGSTOP while the other job runs for a second. A job's time is the sum of its
turns. Any drift that is slower than the turns cancels out.

The jobs must tolerate the pauses, so their timeouts must be much longer than a turn.
"""

from __future__ import annotations

import contextlib
import os
import signal
import time
from bisect import bisect_right
from collections.abc import Iterator

from everstep.trainer.selftest.commands import children_of

_SCHEDULER_CLOCK = 2
"""CPUCLOCK_SCHED in the kernel's posix-timers.h: nanoseconds of all threads of a process."""


class Turns:
    """The turns of one job, whose root process is `pid`. The first turn starts immediately."""

    def __init__(self, pid: int) -> None:
        self._pid = pid
        self._members: list[int] = []
        self._began = [time.monotonic()]
        self._had = [0.0]
        self._used = [0.0]

    def stop(self) -> None:
        """End the turn by stopping the job's processes. Parents go first, as they monitor the
        rest."""
        # The list is cached: finding the processes is slow, and a running job starts no new ones.
        self._members = self._members or list(_tree(self._pid))
        self._had.append(self._had[-1] + time.monotonic() - self._began[-1])
        for pid in self._members:
            _signal(pid, signal.SIGSTOP)
        self._used.append(sum(processor_seconds(pid) for pid in self._members))

    def begin(self) -> None:
        """Begin the next turn."""
        assert len(self._had) > len(self._began), "the last turn has not been ended"
        for pid in reversed(self._members):
            _signal(pid, signal.SIGCONT)
        self._began.append(time.monotonic())

    def release(self) -> None:
        """Let the job run freely, without counting any more turns."""
        # A member whose parent is gone is no longer in the tree.
        for pid in {*self._members, *_tree(self._pid)}:
            _signal(pid, signal.SIGCONT)

    def had(self, moment: float) -> float:
        """Return the seconds for which the job had run in its turns at the monotonic `moment`."""
        turn = bisect_right(self._began, moment) - 1
        assert turn >= 0, "the job had not begun"
        running = self._had[turn] + moment - self._began[turn]
        # The time does not advance between turns, or after the last turn.
        return min([running, *self._had[turn + 1 : turn + 2]])

    def used(self, moment: float) -> float:
        """Return the CPU seconds that the job had used at `moment`, in a turn that has ended.

        CPU time is known at the ends of turns, and is interpolated linearly within a turn.
        """
        turn = bisect_right(self._began, moment) - 1
        (had, at_end), (used, used_at_end) = (
            known[turn : turn + 2] for known in (self._had, self._used)
        )
        return used + (used_at_end - used) * (self.had(moment) - had) / (at_end - had)


def _tree(root: int) -> Iterator[int]:
    """Yield a process and its descendants, parents before their children."""
    waiting = [root]
    while waiting:
        pid = waiting.pop()
        yield pid
        waiting += children_of(pid)


def processor_seconds(pid: int) -> float:
    """Return the CPU time that a process has used, or 0 if it has exited."""
    try:
        return time.clock_gettime((~pid << 3) | _SCHEDULER_CLOCK)
    except OSError:
        return 0.0


def _signal(pid: int, number: signal.Signals) -> None:
    with contextlib.suppress(ProcessLookupError):
        os.kill(pid, number)
