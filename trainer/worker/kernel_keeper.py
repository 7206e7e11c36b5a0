"""Has children of a worker pack and unpack compiled kernels, since storage may hang."""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from multiprocessing.connection import Connection
from pathlib import Path

import psutil

from everstep.elastic.linux.threads import Threads
from everstep.trainer.base.assignment import RankContext
from everstep.trainer.base.children import Child
from everstep.trainer.features.warm_up import kernels

SETTLING_SECONDS = 15.0
"""A compiler is taken to be done with a file that it has not changed for so long."""


class KernelKeeper:
    """A worker's part in keeping kernels. Its children close the worker's `connections`."""

    def __init__(self, logs: Path, connections: Callable[[], list[Connection]]) -> None:
        self.child: Child | None = None
        self._logs = logs
        self._connections = connections
        self._packed = 0
        """The last generation whose kernels were to be packed."""

    def unpack(self) -> None:
        """Fetch the kernels of earlier allocations. One worker on each node does that."""
        self._start(lambda: kernels.unpack(self._logs, kernels.default_folders()))

    def step_done(self, assignment: RankContext) -> None:
        """Pack what the node has compiled, once in each plan, if this rank is to do that."""
        if self._packed == assignment.plan.generation or self.child is not None:
            return
        self._packed = assignment.plan.generation
        place = assignment.place
        archive = kernels.archive_of(self._logs, place.stage, assignment.config.parallel.pipeline)
        if archive and place.slot == 0 and place.replica == assignment.plan.full_tp_replicas[0]:
            self._start(partial(_pack_later, archive))

    def reap(self) -> None:
        """Forget the child if it has ended."""
        if self.child is not None and self.child.has_ended:
            self.child.join()
            self.child = None

    def _start(self, work: Callable[[], None]) -> None:
        def main(_: Connection) -> None:
            # The job can do without the kernels. The thread's name says that it may wait.
            with suppress(OSError):
                Threads().submit(work).result()

        with suppress(OSError):
            self.child = Child(main, self._connections())


def _pack_later(archive: Path) -> None:
    since = psutil.Process(os.getppid()).create_time()
    until = psutil.Process().create_time() + SETTLING_SECONDS
    time.sleep(2 * SETTLING_SECONDS)
    kernels.pack(archive, kernels.default_folders(), since, until)
