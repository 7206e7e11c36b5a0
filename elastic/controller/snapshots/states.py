"""Chooses the training state from which ranks resume. This module is pure.

The ranks load the latest of these states:

- a complete snapshot in the agents' memory,
- a checkpoint that the first rank reported or that the job started from,
- a snapshot that the agents wrote to disk.

If none of these exists, the script's own flags decide what is loaded, but a run that has saved
never returns to its initial weights. The agents keep the loaded snapshot until the new ranks have
committed a new one. If that snapshot has no backup copies, they also keep the one before it.

Two things lead to an earlier state: a `rollback`, which rules out a step and all later ones, and a
recovery that must repeat a step (`to_check`).

A snapshot that does not load is set aside only once training begins, so if a mistyped flag fits
neither it nor the checkpoint, the corrected command loses nothing.
"""

from __future__ import annotations

import sys

from msgspec import UNSET
from msgspec.structs import replace

from everstep.elastic.controller.base.events import Effect
from everstep.elastic.controller.snapshots.recovery_checks import RecoveryChecks
from everstep.elastic.controller.snapshots.snapshot_writes import SnapshotWrites
from everstep.elastic.controller.state.job import Job
from everstep.elastic.controller.state.saves import CorruptSteps
from everstep.elastic.planning.planner import Restart
from everstep.elastic.planning.restore_points import (
    RestorePoint,
    fallback_for,
    newest_state,
    states_in_memory,
)
from everstep.elastic.protocol.journal.checkpoints import (
    NoSnapshotsEntry,
    SnapshotCostEntry,
    SnapshotIntervalEntry,
    SnapshotWrittenEntry,
)
from everstep.elastic.protocol.journal.journaled import Journaled
from everstep.elastic.protocol.messages import SnapshotInterval
from everstep.elastic.protocol.plan import NoPlan, Plan, StateSource
from everstep.elastic.protocol.recovery_checks import Check, RecoveryKind
from everstep.elastic.protocol.snapshots import SnapshotId
from everstep.elastic.snapshots.commits import LOCAL_SLOTS, SLOTS

NO_NEW_START = (
    "a run that has saved does not return to its initial weights, so bring a checkpoint back, or "
    "start a new run in other directories"
)


class States:
    """The snapshots and checkpoints from which `job` could restart."""

    def __init__(self, job: Job, checks: RecoveryChecks) -> None:
        self._checks = checks
        self._job = job
        self._saves = job.saves
        checkpoints = job.checkpoint_settings
        self._location = checkpoints.location
        self._rules = rules = job.shape.megatron
        self.writes = SnapshotWrites(checkpoints.location, checkpoints.timeout_seconds, job.plans)
        if rules.snapshot_on_disk is not None:
            self.writes.written.add(rules.snapshot_on_disk)
        self.committed_before = rules.first_step - 1
        """The last committed step that is known from earlier generations or leaders."""
        self.first_step = rules.first_step
        self.rollback: tuple[int, str] | None = None
        """The first step that the next plan may not load, and the reason."""
        self.corrupt = CorruptSteps(Journaled())
        """The steps that earlier leaders found to be corrupt."""
        self.own_files = job.saves.own_files
        self._why_off = ""
        """The reason that a rank has given for taking no snapshots, if any has."""
        self._off_in = 0
        """The latest generation that gave up snapshots. A later one may have the memory again."""
        self._has_room_for_fallback = True
        """Whether a third snapshot fits into host memory, however many the ranks keep."""
        self._spacing: dict[int, tuple[float, str, bool, bool] | None] = {}
        """The latest reported spacing, under its generation. None if an earlier leader got it."""

    @property
    def why_no_snapshots(self) -> str:
        """The reason why the ranks take no snapshots, or ""."""
        return self._why_off or self.own_files.latest.why_no_snapshots

    @property
    def why_not_loaded(self) -> str:
        """The reason why no recovery may load a snapshot, or ""."""
        return self._checks.why_not(RecoveryKind.SAME_LAYOUT)

    @property
    def takes_snapshots(self) -> bool:
        """Whether the ranks take snapshots that a recovery may load."""
        return not (self.why_no_snapshots or self.why_not_loaded)

    @property
    def committed(self) -> int:
        """The last step that a rank reported and that was not rolled back."""
        commits = self._job.commits
        return max(self.committed_before, commits.newest if commits.steps else -1)

    @property
    def needs_loaded(self) -> bool:
        """Whether the latest plan has yet to commit a step that replaces the state it loads."""
        job = self._job
        return job.ran != job.planned or not job.has_trained

    @property
    def why_back(self) -> str | None:
        """The reason why the next plan may not load the newest snapshot, if any."""
        if self.rollback:
            return self.rollback[1]
        return self.why_not_loaded or None

    def record_interval(self, report: SnapshotInterval) -> list[Effect]:
        """Log a rank's report of how often it takes in-memory snapshots, or of why it takes none.

        Many ranks report the reason for taking none, but it is logged only once.
        """
        if not report.why_none:
            return self._record_pace(report) if report.generation > self._off_in else []
        self._off_in = max(self._off_in, report.generation)
        is_news = not self._why_off
        self._why_off = self._why_off or report.why_none
        entry = NoSnapshotsEntry(
            generation=report.generation, reason=report.why_none, saves=self._saves.is_on
        )
        return [entry] if is_news else []

    def _record_pace(self, report: SnapshotInterval) -> list[Effect]:
        generation = report.generation
        step = report.step
        effects = list[Effect]()
        before = self._spacing.get(generation, (1.0, "copying", False, False))
        self._spacing = {generation: report.spacing}
        if report.spacing != before:
            effects.append(
                SnapshotIntervalEntry(
                    step=step,
                    steps=report.steps,
                    cause=report.cause,
                    avoided_overhead=report.avoided_overhead or UNSET,
                    local_copies=len(LOCAL_SLOTS) if report.has_local_copies else UNSET,
                )
            )
        if report.buffers:
            self._why_off = ""
            self._has_room_for_fallback = report.buffers >= SLOTS
            held = report.held or report.buffers
            effects.append(
                SnapshotCostEntry(
                    generation=generation,
                    step=step,
                    buffers=held,
                    overhead=report.overhead,
                    room=report.buffers if report.buffers > held else UNSET,
                )
            )
        return effects

    def recall(self, journaled: Journaled) -> None:
        """Restore what earlier leaders knew about corrupt steps and snapshots."""
        self.corrupt = CorruptSteps(journaled)
        self.own_files.recall(journaled, min(self._job.plans, default=None))
        if not (plans := self._job.plans):
            return
        for written in journaled.of(SnapshotWrittenEntry):
            if written.step >= self._rules.first_step:
                self.writes.written.add(SnapshotId(written.generation, written.step))
        for off in journaled.of(NoSnapshotsEntry):
            if off.generation >= min(plans) and not self.own_files.explain(off):
                self._why_off = off.reason
                self._off_in = off.generation
        for cost in journaled.of(SnapshotCostEntry):
            if cost.generation > self._off_in:
                self._why_off = ""
                room = cost.buffers if cost.room is UNSET else cost.room
                self._has_room_for_fallback = room >= SLOTS
            # The next report is news even if it says that every step has a snapshot.
            self._spacing = {cost.generation: None}

    def loadable(self) -> list[RestorePoint]:
        """Return all snapshots and checkpoints that new ranks could load."""
        return self.before(self.rollback[0] if self.rollback else sys.maxsize)

    def before(self, step: int) -> list[RestorePoint]:
        """Return the usable snapshots and checkpoints that do not include `step`."""
        job = self._job
        agents = job.members.agents
        reported = job.quiescence.snapshots
        in_memory = states_in_memory({n: held for n, held in reported.items() if n in agents})
        snapshots = [
            state
            for state in (*in_memory, *self.writes.states())
            if state.snapshot is not None
            and (state.folder or state.snapshot.generation in job.plans)
            and self.is_valid(state)
        ]
        checkpoints = [RestorePoint(saved.step, checkpoint=saved) for saved in self._saves.usable]
        return [state for state in (*snapshots, *checkpoints) if state.step < step]

    def is_valid(self, state: RestorePoint) -> bool:
        """Return whether a snapshot is not rolled back, corrupt, damaged or known to lack state."""
        snapshot = state.snapshot
        return snapshot is not None and not (
            self._saves.is_discarded(*snapshot)
            or self.corrupt.include(*snapshot)
            or self._saves.is_refused(snapshot)
            or self._is_abandoned_by_start(snapshot)
            or self.why_not_loaded
            # The one that the job has started from can reset nothing more.
            or (self.own_files.rule_out(snapshot) and snapshot != self._rules.snapshot_on_disk)
        )

    def to_load(self) -> RestorePoint | NoPlan:
        """Return the snapshot or checkpoint that restarted ranks load, or why there is none."""
        rules = self._rules
        plan = self._job.plan
        if (state := newest_state(self.loadable())) is not None:
            return state
        newest = max(self.committed, plan.resume_step - 1 if plan else -1)
        lost = self.why_back or f"no snapshot of iteration {newest + 1} is left"
        has_resumed = rules.saved is not None or rules.snapshot_on_disk is not None
        has_saved = plan is not None and (self._job.saves.has_saved or bool(self.writes.written))
        if has_resumed or (has_saved and not rules.first_step):
            return NoPlan(
                f"{lost}, and no known checkpoint in {self._location} can be loaded; {NO_NEW_START}"
            )
        if newest >= rules.first_step and not self._saves.is_on:
            return NoPlan(f"{lost}, and there are no checkpoints, because the script has no --save")
        return RestorePoint(rules.first_step - 1)

    @property
    def may_start_over(self) -> bool:
        """Whether --max-restarts lets a job without --save train from its beginning again."""
        sources = [plan.state_source for plan in self._job.plans.values()]
        starts = max(1, sources.count(StateSource.INITIALIZE))
        return not self._saves.is_on and starts <= self._job.limits.max_restarts

    def to_check(
        self, plan: Plan, state: RestorePoint, *, has_warm_spare: bool
    ) -> tuple[Check | None, RestorePoint]:
        """Return the check that `plan` needs, and the state to load for it instead of `state`."""
        restart = None if self._has_room_for_fallback else self.restart_from(state)
        if restart and restart.fallback and not restart.saves_first:
            # Keeping both would leave no room for a new one. The fallback has all committed steps.
            state = restart.fallback
        return self._checks.choose(
            plan, state, self.loadable(), self.committed, has_warm_spare=has_warm_spare
        )

    def restart_from(self, state: RestorePoint) -> Restart:
        """Return the planner's input for loading `state`, with an older one to fall back on."""
        job = self._job
        has_run = bool(job.plans) and job.ran == max(job.plans)
        redone = has_run and job.announced is not None and job.announced.urgent
        committed = self.committed
        is_ending = job.ending is not None
        older = (it for it in self.loadable() if it.step <= state.step)
        fallback = fallback_for(state, older, committed)
        return Restart(state, committed, job.members.agents, redone, is_ending, fallback)

    def annotate_plan(self, plan: Plan, now: float) -> Plan:
        """Add the failure rate that spaces out snapshots, and say what their spacing has cost."""
        between_failures = round(self._job.rates.between_failures(now), 1)
        megatron_part = replace(
            plan.megatron, between_failures=between_failures, is_recovery=bool(self._job.plans)
        )
        reason = plan.reason
        trained = self._job.commits.trained
        if trained >= plan.resume_step:
            reason += f"; training had got past iteration {trained + 1}"
        return replace(plan, megatron=megatron_part, reason=reason)

    def is_saved(self, state: RestorePoint | None) -> bool:
        """Return whether the --save directory has a state at least as recent as `state`.

        If `state` is None, the last committed step is checked.
        """
        step = self.committed if state is None else state.step
        return any(saved.is_on_disk and saved.step >= step for saved in self.loadable())

    def is_unsaved(self, state: RestorePoint) -> bool:
        """Return whether a training state is only in memory although the job has --save."""
        return bool(state.holders) and self._saves.is_on and not self.is_saved(state)

    def write(self, state: RestorePoint, now: float) -> list[Effect]:
        """Have the agents write a snapshot to disk, unless it is there or on its way."""
        is_due = self.is_unsaved(state) and not self.writes.is_under_way
        return self.writes.begin(state, now) if is_due else []

    def _is_abandoned_by_start(self, snapshot: SnapshotId) -> bool:
        """Return whether the job was started to go back before it. The first plan discards it."""
        rules = self._rules
        return not self._job.plans and bool(rules.abandoned) and snapshot.step >= rules.first_step
