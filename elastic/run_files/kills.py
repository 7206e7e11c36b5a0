"""Tells a launch that was killed whole from one that has ended, without I/O.

A killed job records nothing, so only the next start shows it: its `restart` entry follows no
`finish`. A change of leader writes neither.
"""

from __future__ import annotations

import re
from dataclasses import dataclass

from everstep.elastic.protocol.journal.checkpoints import CheckpointEntry, SnapshotWrittenEntry
from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.journal.job import FinishEntry, HaltEntry, RestartEntry, StartEntry
from everstep.elastic.protocol.journal.recovery import PlanEntry, TakenBackEntry
from everstep.elastic.protocol.journal.requests import UserRequestEntry
from everstep.elastic.protocol.journal.training import RollbackEntry
from everstep.elastic.run_files.incident import KILLED, Incident
from everstep.health.formatting import gist

_SNAPSHOT = re.compile(r"snapshot-(?P<step>\d+)-g(?P<generation>\d+)$")


@dataclass(slots=True)
class Launch:
    """What a run's files have told of its latest launch."""

    _started_at: float = 0.0
    _alive_at: float = 0.0
    _first_generation: int | None = None
    _has_finished: bool = False
    _is_ending: bool = False
    _saved: int = 0
    """The number of steps in the newest state on disk."""
    _before_rollback: int = 0
    """The number of steps before a rollback that no plan has carried out yet."""
    _before_kill: int | None = None
    """The number of steps before a kill whose loss is yet to be counted."""

    def add(self, entry: JournalEntry) -> None:
        """Take in the journal's next entry."""
        self._alive_at = max(self._alive_at, entry.at)
        match entry:
            case StartEntry() | RestartEntry():
                self._started_at = self._alive_at = entry.at
                self._first_generation = None
                self._has_finished = self._is_ending = False
            case PlanEntry():
                self._first_generation = self._first_generation or entry.generation
                self._before_rollback = 0
            case CheckpointEntry() | SnapshotWrittenEntry():
                self._saved = max(self._saved, entry.step + 1)
            case TakenBackEntry():
                self._saved = min(self._saved, entry.step)
            case RollbackEntry():
                self._before_rollback = max(self._before_rollback, entry.step + 1)
            case UserRequestEntry(command="stop") | HaltEntry():
                self._is_ending = True
            case FinishEntry():
                self._has_finished = True

    def add_step(self, at: float) -> None:
        """Take in the time of a committed step."""
        self._alive_at = max(self._alive_at, at)

    def kill_before(self, restart: RestartEntry, *, is_again: bool) -> Incident | None:
        """Return the incident, if the launch before `restart` was killed.

        A launch without a plan may have been canceled, and counts only if it `is_again` a kill.
        """
        if self._has_finished or self._has_saved_to_end(restart):
            return None
        if self._first_generation is None and not is_again:
            return None
        trained = restart.committed_steps or 0
        if restart.trained_steps and (restart.trained_at or 0.0) >= self._started_at:
            trained = restart.trained_steps
        elif restart.trained_at:
            # A controller that outlives its store repeats what it has read before this launch.
            trained = 0
        trained = max(trained, self._before_rollback)
        self._before_kill = max(trained, self._before_kill or 0) if is_again else trained
        cause = "all of the job's processes were killed, as by SIGKILL or a power cut"
        if restart.reason:
            cause = f"all of the job's processes had to end: {gist(restart.reason)}"
        return Incident(
            at=restart.end_of_previous(self._alive_at),
            kind=KILLED,
            cause=cause,
            step=trained - 1 if trained else None,
            response="was started again",
        )

    def count_loss(self, kill: Incident, entry: TakenBackEntry) -> None:
        """Add the steps to a `kill` that the first plan after it repeats."""
        if self._before_kill is None:
            return
        trained = max(self._before_kill, entry.step + entry.steps if entry.steps else 0)
        self._before_kill = None
        # Going back beyond the newest checkpoint is the user's choice.
        kill.repeated_steps += max(0, trained - max(entry.step, self._saved))
        if trained and kill.times == 1:
            kill.step = trained - 1

    def _has_saved_to_end(self, restart: RestartEntry) -> bool:
        """Return whether the launch was told to end, and lacked only the time to say that it had.

        Agents write their snapshots to disk after SIGTERM, even if the leader is already gone.
        """
        if restart.reason or self._first_generation is None:
            return False
        snapshot = _SNAPSHOT.search(restart.checkpoint or "")
        if snapshot and int(snapshot["generation"]) >= self._first_generation:
            return int(snapshot["step"]) + 1 >= (restart.committed_steps or 0)
        return self._is_ending and self._saved >= (restart.committed_steps or 0)
