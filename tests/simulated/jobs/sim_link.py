"""A simulated worker's messages to its agent, as `elastic.worker.link` sends them."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from everstep.elastic.protocol.messages import WorkerMessage


class SimLink:
    """`wrote` is called when something new is in `pipe`, from which the agent reads it.

    What is in the pipe survives the process; what is only kept does not.
    """

    def __init__(self, wrote: Callable[[], None]) -> None:
        self.pipe: deque[WorkerMessage] = deque()
        self._kept: list[WorkerMessage] = []
        self.wrote = wrote

    def send(self, message: WorkerMessage) -> None:
        """Send what was kept, and this."""
        self._kept.append(message)
        self.flush()

    def send_later(self, message: WorkerMessage) -> None:
        """Keep this for the next message that is sent, a heartbeat at the latest."""
        self._kept.append(message)

    def flush(self) -> None:
        """Send what was kept, as a heartbeat does."""
        if self._kept:
            self.pipe.extend(self._kept)
            self._kept.clear()
            self.wrote()
