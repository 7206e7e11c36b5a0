"""A worker's children that serve all ranks of a plan: a TCPStore, and a reader of checkpoints."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from multiprocessing.connection import Connection

from everstep.health.classify import describe_exit
from everstep.trainer.base.assignment import RankContext
from everstep.trainer.base.children import Child
from everstep.trainer.features.checkpoints.read_ahead import read_ahead, reads_for_node
from everstep.trainer.rank.worlds import host_store, hosts_store


class PlanHelpers:
    """Starts and ends those that fall to this worker.

    `connections` returns what a new child must close. `discard` kills a child without waiting.
    """

    def __init__(
        self, connections: Callable[[], list[Connection]], discard: Callable[[Child], None]
    ) -> None:
        self._connections = connections
        self._discard = discard
        self._store: Child | None = None
        self._next_store: Child | None = None
        self._reader: Child | None = None
        self._generation = 0

    @property
    def children(self) -> list[Child]:
        """The processes that run at present."""
        return [*filter(None, (self._store, self._next_store, self._reader))]

    def start(self, assignment: RankContext) -> None:
        """Start those of a plan, once. Other ranks need them too, so they await no warm-up."""
        if self._generation == assignment.plan.generation:
            return
        self._generation = assignment.plan.generation
        self._replace_store(assignment)
        self.end_reader()
        if reads_for_node(assignment):
            # The job can do without it, also if the node is too short of memory to fork.
            with suppress(OSError):
                self._reader = Child(lambda _: read_ahead(assignment), self._connections())

    def prepare_next_store(self) -> None:
        """Fork the store's successor while the ranks leave their step."""
        if self._store and not self._next_store:
            self._next_store = Child(host_store, self._connections())

    def why_store_is_lost(self) -> str:
        """Return once how the TCPStore has ended, for which starting ranks would wait forever."""
        if self._store is None or not self._store.has_ended:
            return ""
        status = self._store.join()
        self._store = None
        return f"its TCPStore: {describe_exit(status)}"

    def end(self) -> None:
        """End all of them."""
        self._end_store()
        self.end_reader()

    def end_reader(self) -> None:
        """Stop reading ahead."""
        if self._reader is not None:
            self._discard(self._reader)
            self._reader = None

    def _replace_store(self, assignment: RankContext) -> None:
        """All ranks wait for the new store, so it comes before the end of the old one."""
        store = None
        if hosts_store(assignment):
            store = self._next_store or Child(host_store, self._connections())
            self._next_store = None
            # `why_store_is_lost` notices if the process has died.
            with suppress(OSError):
                store.connection.send(assignment)
        self._end_store()
        self._store = store

    def _end_store(self) -> None:
        for store in filter(None, (self._store, self._next_store)):
            store.kill()
            store.join()
        self._store = self._next_store = None
