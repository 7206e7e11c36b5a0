"""Megatron's --exit-signal, when it reaches a rank and not everstep itself.

Megatron's own handler would also end the job when all processes of one node get SIGTERM, although
the other nodes can train on. So a rank first waits to hear whether its agent has the signal too.

If it has not, the job saves and exits, one iteration later than under torchrun. That does not apply
to a guest, during a recovery, or if the script has its own handler.
"""

from __future__ import annotations

import threading
import time
from typing import Final

AGENT_SECONDS: Final = 2.0
"""How long after the signal a rank waits to hear that its node leaves, or that the job stops."""


class ExitSignal:
    """What a rank knows of the signal `number` in its present plan."""

    def __init__(self) -> None:
        self.number: int | None = None
        self.is_dealt_with = threading.Event()
        """Set once everstep is known to stop the node or the job."""
        self._received_at: float | None = None

    def reset(self) -> None:
        """Begin a plan."""
        self.number = None
        self._received_at = None
        self.is_dealt_with.clear()

    def record(self, number: int) -> None:
        """Note that a signal has come. A signal handler calls this, so it takes no lock."""
        if number == self.number:
            self._received_at = time.monotonic()

    def asks_to_exit(self) -> bool:
        """Return whether the signal has come to the rank alone, which may take a moment to tell."""
        if self._received_at is None:
            return False
        return not self.is_dealt_with.wait(self._received_at + AGENT_SECONDS - time.monotonic())


exit_signal: Final = ExitSignal()
