"""Settles which state the next plan loads, once the ranks have stopped. This module is pure.

It is the newest of the `states`, unless a rollback wants an earlier one. The job first waits for
snapshots that are being written, and for those that it may still find (`snapshot_search`). It halts
if no state is left.
"""

from __future__ import annotations

from everstep.elastic.controller.base.events import Effect
from everstep.elastic.controller.results.rollbacks import Rollbacks
from everstep.elastic.controller.results.wrong_results import WrongResults
from everstep.elastic.controller.shutdown.shutdown import Shutdown
from everstep.elastic.controller.snapshots.snapshot_search import SnapshotSearch
from everstep.elastic.controller.snapshots.states import States
from everstep.elastic.controller.state.job import Job
from everstep.elastic.planning.restore_points import RestorePoint
from everstep.elastic.protocol.plan import NoPlan


class StateChoice:
    """The choice of the snapshot or checkpoint from which `job` resumes."""

    def __init__(
        self,
        job: Job,
        states: States,
        search: SnapshotSearch,
        rollbacks: Rollbacks,
        results: WrongResults,
        end: Shutdown,
    ) -> None:
        self._job = job
        self._states = states
        self._search = search
        self._rollbacks = rollbacks
        self._results = results
        self._end = end

    def choose(
        self, now: float, *, has_failed_load: bool
    ) -> tuple[list[Effect], RestorePoint | None]:
        """Return the effects of the choice, and the state, which is None if the job waits or ends.

        `has_failed_load` says whether the last plan failed while it loaded a snapshot.
        """
        result = self._job.saves.finalize_last() + self._check_writes(now)
        if self._states.writes.is_under_way:
            # New ranks could reuse the memory that is being written.
            return result, None

        if not (self._results.awaits_rerun or self._job.next_trial):
            self._rollbacks.take_request()
        self._rollbacks.aim()
        waits = self._search.wait(now, has_failed_load=has_failed_load)
        if waits is not None and self._search.is_blind(now):
            return result + self._halt_without_storage(), None
        if waits is not None:
            return result + waits, None
        decided = self._rollbacks.decide()
        if decided is not None:
            if self._rollbacks.is_under_way:
                # With other weights, a rerun's result would say nothing about its suspects.
                self._results.give_up_rerun()
            effects, chosen = self.choose(now, has_failed_load=has_failed_load)
            return result + decided + effects, chosen

        state = self._states.to_load()
        if isinstance(state, RestorePoint):
            return result, state
        if self._states.may_start_over:
            return result, RestorePoint(self._states.first_step - 1)
        return result + self._halt_without_state(state), None

    def _check_writes(self, now: float) -> list[Effect]:
        agents = self._job.members.agents
        listed = self._job.quiescence.snapshots
        holding = {node: agents[node].life for node in listed if node in agents}
        return self._states.writes.check(holding, now)

    def _halt_without_storage(self) -> list[Effect]:
        self._end.begin("halted", self._job.saves.location_fails)
        # Absent nodes may yet return with the last committed step, unless it is to be undone.
        return self._end.finish(None, saves_snapshots=not self._states.rollback)

    def _halt_without_state(self, lost: NoPlan) -> list[Effect]:
        if self._job.ending is None:
            self._end.begin("halted", self._job.failures.with_first_failure(lost.reason))
        return self._end.finish(None)
