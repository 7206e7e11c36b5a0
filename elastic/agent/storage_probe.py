"""Finds the threads of a node whose storage hangs, as opposed to being busy."""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Final

from everstep.elastic.linux.storage_waits import FileWait, waits_below
from everstep.health.events import DeviceId

MOST_WAKEUPS: Final = 10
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
        self._sleeps: dict[int, int] = {}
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
        before = self._sleeps
        self._sleeps = {}
        self._waiting = set()
        hanging: dict[DeviceId | None, str] = {}
        for owner, pid in roots.items():
            for wait in self._read(pid, workers.values()):
                self._sleeps[wait.thread] = wait.sleeps
                self._waiting.add(owner)
                if wait.thread in before and wait.sleeps - before[wait.thread] <= MOST_WAKEUPS:
                    hanging.setdefault(owner, wait.what)
        return hanging
