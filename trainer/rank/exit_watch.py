"""Ends a job that has had SIGTERM, if the script leaves on some ranks and the others cannot follow.

A handler may exit only on rank 0, or wait in a collective that the other ranks never enter. They
would then wait for each other until checkpoint.grace_seconds, where torchrun kills them after 30 s.
"""

from __future__ import annotations

import threading
from typing import Final

from everstep.elastic.protocol.messages import SaveRequested, ScriptEnded, SnapshotRequested
from everstep.elastic.run_files.output import say
from everstep.elastic.worker.link import AgentLink, Received
from everstep.trainer.base import sigterm
from everstep.trainer.base.assignment import RankContext
from everstep.trainer.base.interruption import Interruption
from everstep.trainer.hooks import library

EXIT_SECONDS: Final = 20
"""The time for all ranks to end once one has begun to. Their workers add `HANDLER_SECONDS`."""


class ExitWatch:
    """A rank's watch over its own exit. Its time stands still while the script saves."""

    def __init__(
        self, assignment: RankContext, link: AgentLink, interruption: Interruption
    ) -> None:
        self._assignment = assignment
        self._link = link
        self._interruption = interruption
        request = assignment.save_request
        self._job_ends = request is not None and request.last
        self._is_urgent = False

    def receive(self, message: Received) -> None:
        """Begin to watch after SIGTERM. This runs in the connection's thread."""
        if isinstance(message, SaveRequested):
            self._job_ends |= message.last
        elif isinstance(message, SnapshotRequested) and message.is_urgent and not self._is_urgent:
            self._is_urgent = True
            threading.Thread(target=self._watch, name="exit-watch", daemon=True).start()

    def _watch(self) -> None:
        seconds = 0
        while seconds < EXIT_SECONDS or not self._job_ends:
            self._interruption.wait(seconds=1.0)
            if self._interruption.has_come or sigterm.forwarded.is_set():
                return
            is_leaving = sigterm.is_ending.is_set() and not _is_saving()
            seconds = seconds + 1 if is_leaving else 0
        assignment = self._assignment
        sender = assignment.plan.generation, assignment.spec.member
        self._link.send(ScriptEnded(*sender, assignment.plan.resume_step, is_alone=True))
        say(
            f"The script began to exit on rank {assignment.rank} after SIGTERM, and has not ended "
            f"on all ranks {seconds} s later, so they are stopped."
        )


def _is_saving() -> bool:
    # A handler may be waiting for an asynchronous save.
    return sigterm.is_saving.is_set() or library.current().is_saving()
