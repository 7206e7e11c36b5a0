"""The checkpoints on a node's disk, as its agent keeps and serves them.

A disk may be slow, hang or fail. Nobody waits for it but for a moment when a life begins: what the
disk has must be known before the node's workers can be, as a job may go on from there. A disk that
fails later is taken to have what it had.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import TypeVar

from everstep.elastic.checkpoint.node_directory import list_parts, remove_parts
from everstep.elastic.checkpoint.node_local import LocalCheckpoint
from everstep.elastic.checkpoint.served_files import FileServer
from everstep.elastic.protocol.messages import RemoveOld
from everstep.elastic.run_files.threads import Threads
from everstep.health.formatting import duration

LIST_SECONDS = 10.0
"""How long an agent waits for its disk to list checkpoints, or to remove some."""
Result = TypeVar("Result")

_log = logging.getLogger(__name__)


class NodeDisk:
    """The directory of a node for checkpoints; None: it has none. Those who have the `token` may
    read there."""

    def __init__(self, directory: str | None, token: str) -> None:
        self._directory = directory
        self._server = None
        if directory is not None:
            self._server = FileServer(directory, Threads(), token)
        self._parts: tuple[LocalCheckpoint, ...] = ()
        self._reported: set[str] = set()

    @property
    def refused(self) -> int:
        """How many clients were refused."""
        return self._server.refused if self._server is not None else 0

    async def serve(self, host: str) -> str:
        """Let others read from it; returns the address, or "" if it has no checkpoints."""
        return await self._server.start(host) if self._server is not None else ""

    async def list(self) -> tuple[LocalCheckpoint, ...]:
        """What it has; what it had when it last said so, if it does not say in time."""
        directory = self._directory
        if directory is not None:
            listing = await self._done(lambda: list_parts(directory))
            if listing is not None:
                self._parts = listing.parts
                for problem in listing.problems:
                    self._report(problem)
        return self._parts

    async def remove(self, order: RemoveOld) -> None:
        """Remove what an order names, as far as the disk allows it."""
        directory = self._directory
        if directory is not None:
            await self._done(lambda: remove_parts(directory, order.kept, order.before))

    async def close(self) -> None:
        """Let nobody read any more."""
        if self._server is not None:
            await self._server.close()

    async def _done(self, work: Callable[[], Result]) -> Result | None:
        """What `work` returns, in a thread; None if the disk fails or takes too long."""
        loop = asyncio.get_running_loop()
        try:
            return await asyncio.wait_for(loop.run_in_executor(Threads(), work), LIST_SECONDS)
        except TimeoutError:
            self._report(f"{self._directory} does not answer within {duration(LIST_SECONDS)}")
        except OSError as error:
            self._report(str(error))
        return None

    def _report(self, problem: str) -> None:
        """Log a problem, unless that was done before."""
        if problem not in self._reported:
            self._reported.add(problem)
            _log.warning("%s; checkpoints there may be of no use: check the disk", problem)
