"""Writes a node's snapshots to disk after SIGTERM, while its ranks finish their step.

Nobody says when the node will be killed, and the store may have died of the same signal. So each
node acts alone: it writes the committed snapshot first, and then the newer ones as they arrive. A
snapshot on disk counts only once it is complete, and replaces no other, so a kill at any moment
leaves the newest complete one.

If a commit falls between the signals of two nodes, they begin with different snapshots, and it
takes two writes to complete one. Steps that were trained after the store died are saved, but may be
missing from steps.jsonl.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable

from everstep.elastic.protocol.messages import (
    ConnectionLost,
    PhaseDone,
    RecoveryPhase,
    ScriptEnded,
    ScriptRaised,
    StepDone,
    WorkerMessage,
)
from everstep.elastic.protocol.snapshots import HeldSnapshot, SnapshotId
from everstep.elastic.snapshots.server import SnapshotServer

POLL_SECONDS = 0.2
RETRY_SECONDS = 2.0
LATE_STEP_SECONDS = 30.0
"""How long a step may be overdue while no controller looks for hangs. torchrun waits as long."""
BACKUP_SECONDS = 5.0
"""The time after its own part of a write at which a node stands in for others."""


def backup_delay(writing_seconds: float) -> float:
    """Return the pause before the backups, so that a node that is a little behind gets no help."""
    return max(BACKUP_SECONDS, writing_seconds / 2)


class NoticePeriod:
    """The end of the ranks whose snapshots `server` holds. Use it from the event loop.

    `write` writes some shards and returns the problem, if any. `now` reads the job's clock.
    """

    def __init__(
        self,
        server: SnapshotServer,
        write: Callable[[HeldSnapshot], Awaitable[str]],
        now: Callable[[], float],
    ) -> None:
        self._server = server
        self._write = write
        self._now = now
        self._loop = asyncio.get_running_loop()
        self._writing: asyncio.Task[None] | None = None
        self._training: int | None = None
        """The generation whose ranks are training, if any are."""
        self._saved_step = -1
        self._step_seconds = 0.0
        self._generation = 0
        """The generation for which the notice period began, at the time `_began_at`."""
        self._began_at = math.inf
        self._last_step = math.inf
        """The step that was running then, once it is committed."""

    def record(self, report: WorkerMessage) -> None:
        """Follow the progress of the node's ranks."""
        match report:
            case PhaseDone(phase=RecoveryPhase.RESUME):
                self._training = report.generation
                self._saved_step = -1
            case ConnectionLost() | ScriptRaised() | ScriptEnded():
                self.record_end_of_training()
            case StepDone():
                self._step_seconds = report.at - report.started_at
                if report.is_saved:
                    self._saved_step = report.step
                if report.at > self._began_at:
                    self._last_step = min(self._last_step, report.step)

    def record_end_of_training(self) -> None:
        """Record that the running step will never be committed."""
        self._training = None

    def begin(self, generation: int) -> None:
        """Write snapshots until the ranks of `generation` are locked out."""
        if generation > self._generation:
            self._generation = generation
            self._began_at = self._now()
            self._last_step = math.inf
            self._writing = self._loop.create_task(self._keep_writing(generation))

    async def wait_for_step(self) -> None:
        """Wait until the running step is committed or given up, if the notice period has begun."""
        while (
            self._training == self._generation
            and self._last_step == math.inf
            and not self._server.is_fenced(self._generation)
            and self._now() < self._began_at + 2 * self._step_seconds + LATE_STEP_SECONDS
        ):
            await asyncio.sleep(POLL_SECONDS)

    async def _keep_writing(self, generation: int) -> None:
        written: list[HeldSnapshot] = []
        backups_at: dict[SnapshotId, float] = {}
        others_at = math.inf
        while not self._server.is_fenced(generation):
            began_at = self._now()
            own = [it for it in self._in_order(with_backups=False) if it not in written]
            backups = [
                it
                for it in self._in_order(with_backups=True)
                if it not in written and all(it.snapshot != other.snapshot for other in own)
                if began_at >= backups_at.setdefault(it.snapshot, began_at + BACKUP_SECONDS)
            ]
            # The running step may have waited for the first write's buffer, and goes next.
            if written and self._last_step == math.inf and began_at < others_at:
                own = []
            due = backups + own
            if not due:
                await asyncio.sleep(POLL_SECONDS)
            elif await self._write(due[0]):
                await asyncio.sleep(RETRY_SECONDS)
            else:
                written.append(due[0])
                backups_at[due[0].snapshot] = self._now() + backup_delay(self._now() - began_at)
                others_at = min(others_at, backups_at[due[0].snapshot])

    def _in_order(self, *, with_backups: bool) -> list[HeldSnapshot]:
        """Return the snapshots worth writing: the committed one, then the others, newest first."""
        held = self._server.needed(with_backups=with_backups)
        if self._last_step < math.inf:
            held = tuple(it for it in held if it.snapshot.step >= self._last_step)
        in_order = (*held[:1], *reversed(held[1:]))
        return [it for it in in_order if it.snapshot.step > self._saved_step]
