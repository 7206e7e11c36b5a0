"""The agent's access to the node-local checkpoints, which it lists, removes and serves.

A disk may be slow, hang or fail. The agent waits for the disk only briefly, when it registers. The
job may resume from the disk, so its checkpoints must be known before the node's workers are. If the
disk fails later, the agent assumes that it still has the same checkpoints.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import TypeVar

from everstep.elastic.checkpoint.node_directory import (
    list_local_checkpoints,
    remove_local_checkpoints,
)
from everstep.elastic.checkpoint.node_local import LocalCheckpoint
from everstep.elastic.checkpoint.served_files import FileServer
from everstep.elastic.linux.threads import Threads, in_thread
from everstep.elastic.protocol.messages import RemoveOld
from everstep.elastic.run_files.own_errors import ErrorLog
from everstep.health.formatting import duration

LIST_SECONDS = 10.0
"""The time that an agent waits for its disk to list or remove checkpoints."""
Result = TypeVar("Result")

_log = logging.getLogger(__name__)


class NodeDisk:
    """A node's checkpoint `directory`, if it has one. Clients need the `token` to read from it."""

    def __init__(self, directory: str | None, token: str) -> None:
        self._directory = directory
        self._server = None
        if directory is not None:
            self._server = FileServer(directory, Threads(), token)
        self._parts: tuple[LocalCheckpoint, ...] = ()
        self._reported: set[str] = set()
        self._errors = ErrorLog()

    @property
    def refused(self) -> int:
        """The number of clients that the file server rejected."""
        return self._server.refused if self._server is not None else 0

    async def serve(self, host: str) -> str:
        """Start the file server and return its address, or "" if there is no directory."""
        return await self._server.start(host) if self._server is not None else ""

    async def list(self) -> tuple[LocalCheckpoint, ...]:
        """Return the checkpoints on the disk, or the previous listing if the disk fails."""
        directory = self._directory
        if directory is not None:
            listing = await self._done(lambda: list_local_checkpoints(directory))
            if listing is not None:
                self._parts = listing.parts
                for problem in listing.problems:
                    self._report(problem)
        return self._parts

    async def remove(self, order: RemoveOld) -> None:
        """Remove the old checkpoints that `order` describes, as far as the disk allows."""
        directory = self._directory
        if directory is not None:
            await self._done(lambda: remove_local_checkpoints(directory, order.kept, order.before))

    async def close(self) -> None:
        """Stop the file server."""
        if self._server is not None:
            await self._server.close()

    async def _done(self, work: Callable[[], Result]) -> Result | None:
        """Run `work` in a thread and return its result, or None if the disk fails or times out."""
        with self._errors.contained("Looking after the node-local checkpoints"):
            try:
                return await asyncio.wait_for(in_thread(work), LIST_SECONDS)
            except TimeoutError:
                self._report(f"{self._directory} does not answer within {duration(LIST_SECONDS)}")
            except OSError as error:
                self._report(str(error))
        return None

    def _report(self, problem: str) -> None:
        """Log a problem the first time that it occurs."""
        if problem not in self._reported:
            self._reported.add(problem)
            _log.warning("Node-local checkpoints may be unusable: %s. Check the disk.", problem)
