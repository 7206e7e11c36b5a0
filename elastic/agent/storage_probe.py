"""Finds the threads of a node whose storage hangs, as opposed to being busy."""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Final

from everstep.elastic.linux.storage_waits import FileWait, waits_below
from everstep.health.events import DeviceId

MAX_WAKEUPS: Final = 10
"""How often a thread that hangs may wake between two looks, as Lustre's do once a second."""
FULL_LOOK: Final = 12
"""The workers that make progress are included in one of so many looks."""


class StorageProbe:
    """Looks at the agent's process and all that it has started."""

    def __init__(
        self, read: Callable[[int, Collection[int]], Iterable[FileWait]] = waits_below
    ) -> None:
        self._read = read
        self._looks = 0
        self._waits: dict[int, FileWait] = {}
        self._waiting: set[DeviceId | None] = set()

    def look(
        self, workers: Mapping[DeviceId, int], still: Collection[DeviceId]
    ) -> dict[DeviceId | None, str]:
        """Return what each worker has waited for since the last look. None stands for the rest.

        `workers` has their process IDs, and the `still` ones make no progress.
        """
        self._looks += 1
        roots: dict[DeviceId | None, int] = {
            device: pid
            for device, pid in workers.items()
            if device in still or device in self._waiting or self._looks % FULL_LOOK == 0
        }
        roots[None] = os.getpid()
        before = self._waits
        self._waits = {}
        self._waiting = set()
        hanging: dict[DeviceId | None, str] = {}
        for owner, pid in roots.items():
            for wait in self._read(pid, workers.values()):
                self._waits[wait.thread] = wait
                self._waiting.add(owner)
                if wait.thread in before and _is_same(before[wait.thread], wait):
                    hanging.setdefault(owner, wait.what)
        return hanging


def _is_same(earlier: FileWait, wait: FileWait) -> bool:
    has_advanced = (earlier.what, earlier.calls) != (wait.what, wait.calls)
    return not has_advanced and wait.sleeps - earlier.sleeps <= MAX_WAKEUPS
