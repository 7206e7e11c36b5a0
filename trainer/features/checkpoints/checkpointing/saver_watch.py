"""Tells a hung saver from one that is slow, or that waits for storage.

A saver that works reads, writes or touches new memory. CPU time proves nothing, because a wait for
the GPU or for a lock may spin. Time counts only while the rank runs too, so a job that was
suspended as a whole has no hung savers.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable
from typing import Final, NamedTuple

from everstep.elastic.linux.processes import family_of, read_proc, stat_of
from everstep.elastic.linux.storage_waits import waits_below
from everstep.health.formatting import duration

LOOKS: Final = 5
"""The least number of looks on which a verdict rests."""
OF_COLLECTIVE: Final = 0.9
"""The share of the other ranks' collective timeout for which a rank waits for an idle saver."""


class Patience(NamedTuple):
    """The seconds for which a saver may make no progress."""

    always: float
    stopped: float
    """If it is stopped by a signal or a debugger, and training waits for it."""
    of_peers: float = math.inf
    """The time after which other ranks give up waiting, which would end a job under torchrun."""


class Signs(NamedTuple):
    """What /proc shows of a saver and its children."""

    work: tuple[tuple[int, str], ...]
    """Each process, with the counters that change while it works."""
    is_stopped: bool = False
    is_excused: bool = False
    """Whether it waits for storage, or a sandbox hides what it does."""


def signs_of(pid: int) -> Signs:
    """Look at a saver."""
    work = []
    states = set()
    is_hidden = False
    for process, threads in family_of(pid):
        transferred = read_proc(f"/proc/{process}/io").split()[1:4:2]
        is_hidden |= process == pid and not transferred
        faults = stat_of(f"/proc/{process}")[7:10:2]
        work.append((process, " ".join(transferred + faults)))
        states |= {state for thread in threads for state in stat_of(thread)[:1]}
    # An unknown file system's wait is at least uninterruptible.
    is_excused = is_hidden or "D" in states or any(waits_below(pid))
    return Signs(tuple(work), not states.isdisjoint("Tt"), is_excused)


class SaverWatch:
    """Judges one saver while it owes a save."""

    def __init__(self, now: float) -> None:
        self._looked_at = now
        self._work: object = None
        self._lasted: defaultdict[str, float] = defaultdict(float)

    def why_hung(
        self, look: Callable[[], Signs], patience: Patience, now: float, *, is_awaited: bool
    ) -> str:
        """Return how the saver hangs, or "". It `is_awaited` if it blocks training."""
        passed = now - self._looked_at
        if passed < min(patience) / (2 * LOOKS):
            return ""
        signs = look()
        is_idle = signs.work == self._work and not signs.is_excused
        self._looked_at = now
        self._work = signs.work
        for why, seconds, applies in (
            ("made no progress for {} (checkpoint.timeout_seconds)", patience.always, True),
            (
                "was stopped (state T) for {} (health.stopped_timeout_seconds)",
                patience.stopped,
                is_awaited and signs.is_stopped,
            ),
            (
                "kept all ranks waiting for {} without progress (--distributed-timeout-minutes)",
                OF_COLLECTIVE * patience.of_peers,
                is_awaited,
            ),
        ):
            lasted = self._lasted[why] + min(passed, seconds / LOOKS) if is_idle and applies else 0
            self._lasted[why] = lasted
            if lasted >= seconds:
                return why.format(duration(seconds))
        return ""
