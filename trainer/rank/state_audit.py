"""Keeps looking for state that snapshots would lack: in the script's code, loaders and files."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from everstep.elastic.protocol.messages import (
    OwnFilesObserved,
)
from everstep.elastic.protocol.own_files import OwnFiles
from everstep.elastic.worker.link import AgentLink
from everstep.trainer.base.assignment import RankContext
from everstep.trainer.features.checkpoints.save_watch import SaveWatch
from everstep.trainer.features.hangs.watch import RankMonitor
from everstep.trainer.features.snapshots.added_state import audit
from everstep.trainer.features.snapshots.own_state import OwnState
from everstep.trainer.features.snapshots.snapshot_schedule import SnapshotSchedule
from everstep.trainer.features.snapshots.training_state.state import TrainingState
from everstep.trainer.features.steps.loop import TrainingLoop
from everstep.trainer.hooks import library
from everstep.trainer.votes.votes import Votes

AUDIT_STEPS: Final = 32
"""The first interval between two searches for a fork's own state. It then keeps doubling."""


class StateAudit:
    """Adds what it finds to the rank's `own` state, or else turns the snapshots of `schedule` off.

    `files` watches what the script writes. `done` returns the newest step that is done.
    """

    def __init__(
        self,
        assignment: RankContext,
        link: AgentLink,
        watch: RankMonitor,
        votes: Votes,
        loop: TrainingLoop,
        schedule: SnapshotSchedule,
        done: Callable[[], int],
    ) -> None:
        self._assignment = assignment
        self._link = link
        self._loop = loop
        self._schedule = schedule
        self._done = done
        self._next_search = 0
        self.own = OwnState(schedule.give_up)
        self.files = SaveWatch(assignment, watch, votes, self._files_observed)

    def step_ends(
        self, step: int, state: TrainingState, agreed: frozenset[str], *, is_saved: bool
    ) -> None:
        """Look before `step` gets a snapshot. `agreed` are the flags of the latest vote."""
        schedule = self._schedule
        if schedule.is_on or schedule.is_suspended:
            if step >= self._next_search or is_saved:
                self._search(state)
            lacks_position = state.loaders.lacks_savable_position
            if lacks_position and (why := audit.why_not_by_loader(library.current().arguments())):
                schedule.give_up(why)
        self.files.step_ends(step + 1, agreed)
        if self.files.allows_snapshots:
            schedule.resume()

    def _search(self, state: TrainingState) -> None:
        """Look for state beyond stock Megatron's, much of which exists only after a step."""
        self.own.find(state.additions())
        why = state.why_incomplete()
        if not (why or self._assignment.config.megatron.stateless_saves):
            flags = library.current().arguments()
            callbacks = self._loop.callbacks
            expected = audit.why_files_are_expected(flags, callbacks)
            why = expected and audit.why_not_by_script(flags, callbacks)
            why = why or audit.why_not_by_arguments(flags)
            self.files.suspicion = "" if why else expected
            if not why:
                self.files.unknown_code = audit.unknown_saving_code(flags, callbacks)
        if why:
            self._schedule.give_up(why)
        # Other state appears after a warm-up, or after the overflows of float16.
        done = self._done()
        self._next_search = done + max(AUDIT_STEPS, done - self._assignment.plan.resume_step)

    def _files_observed(self, files: OwnFiles) -> None:
        assignment = self._assignment
        if assignment.config.megatron.is_trusted:
            if files.why_no_snapshots and assignment.rank == 0:
                self._schedule.give_up(files.why_no_snapshots)
            return
        if assignment.rank == 0:
            sender = assignment.plan.generation, assignment.spec.member
            self._link.send(OwnFilesObserved(*sender, self._done(), files))
        if files.why_no_snapshots:
            self._schedule.suspend()
