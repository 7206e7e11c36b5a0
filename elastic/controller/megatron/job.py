"""The controller's state of a job on Megatron's loop. This module is pure.

This loop adds the following to the phases that every `Job` has:

- **Training state** is in the agents' memory (`states`), so a plan waits for every agent's
  report. The wait for an agent that does not answer lasts health.lease_seconds, or longer if
  committed steps would be lost without it (`snapshot_search`).
- **A new plan stops all ranks**, so the job first waits for workers that are starting
  (`replacements`). It grows only if that is worth the pause (`pauses`), or was requested.
- **Healthy ranks keep their processes** if they can (`in_place`), and spares warm up (`warm_ups`).
- **With too few GPUs**, the job writes its snapshot to disk and waits for more (`shortage`).
- **Nodes that are told to stop** get no more ranks, and may force a save (`terminations`).
- **Steps between two snapshots** get one early if they are in danger (`snapshot_requests`).
- **A replica that lost a GPU** may continue at a reduced TP degree without optimizer state, as a
  *guest*. Its speed is measured (`guest_calibration`). There are no guests when the ranks restart
  only to save a checkpoint, or to rerun a step on other GPUs.
- **The first recovery of each kind repeats a step**, and must give its result (`recovery_checks`).
- **Layouts must fit into GPU memory**, judging by the ranks' peak (`memory_readings`).
- **One table** decides what follows a failed plan (`policy`), such as a ban or a pause (`retries`).
- **Storage that hangs** suspends all deadlines, and may cost a node (`hung_storage`).
- **A wrong result** leads to a rerun or a halt (`wrong_results`, `rerun_controls`).
- **Bad batches are skipped**, if need be from an earlier state, and also on request (`rollbacks`).
- **The command may change** while the job runs (`command_updates`).
- **The script ends the job** (`ending`).
"""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Iterable, Sequence

from msgspec import structs

from everstep.elastic.controller.anomalies import describe
from everstep.elastic.controller.events import Effect, SnapshotsFound
from everstep.elastic.controller.job import Check, Job, JobInputs, LoopReport
from everstep.elastic.controller.journal_entries import describe_refusal, unreadable_entry
from everstep.elastic.controller.megatron.command_updates import CommandUpdates
from everstep.elastic.controller.megatron.ending import MegatronEnding
from everstep.elastic.controller.megatron.flaky_gpus import FlakyGpus
from everstep.elastic.controller.megatron.guest_calibration import GuestCalibration
from everstep.elastic.controller.megatron.hung_ranks import HungRanks
from everstep.elastic.controller.megatron.hung_storage import HungStorage
from everstep.elastic.controller.megatron.in_place import InPlace
from everstep.elastic.controller.megatron.journal_entries import plan_entry, restored_entry
from everstep.elastic.controller.megatron.memory_readings import MemoryReadings
from everstep.elastic.controller.megatron.pauses import Pauses
from everstep.elastic.controller.megatron.policy.evidence import FailureEvidence, outage_in
from everstep.elastic.controller.megatron.policy.policy import FailurePolicy
from everstep.elastic.controller.megatron.policy.restrictions import Restrictions
from everstep.elastic.controller.megatron.policy.table import DAY
from everstep.elastic.controller.megatron.ranks_kept import RanksKept
from everstep.elastic.controller.megatron.recovery_checks import RecoveryChecks
from everstep.elastic.controller.megatron.replacements import Replacements
from everstep.elastic.controller.megatron.rerun_controls import RerunControls
from everstep.elastic.controller.megatron.retries import Retries
from everstep.elastic.controller.megatron.rollbacks import Rollbacks
from everstep.elastic.controller.megatron.saves import MegatronSaves
from everstep.elastic.controller.megatron.shortage import Shortage
from everstep.elastic.controller.megatron.snapshot_requests import SnapshotRequests
from everstep.elastic.controller.megatron.snapshot_search import SnapshotSearch
from everstep.elastic.controller.megatron.states import MegatronStates
from everstep.elastic.controller.megatron.terminations import Terminations
from everstep.elastic.controller.megatron.warm_ups import WarmUps
from everstep.elastic.controller.megatron.wrong_results import WrongResults
from everstep.elastic.controller.phases import OVER
from everstep.elastic.planning.job_shape import JobShape
from everstep.elastic.planning.megatron.command_shape import with_command
from everstep.elastic.planning.megatron.full_replicas import rules_of
from everstep.elastic.planning.megatron.planner import (
    MegatronPlanner,
    Restart,
    RestorePoint,
    plan_restart,
)
from everstep.elastic.planning.planner import Planner
from everstep.elastic.planning.situation import PlannerInput
from everstep.elastic.protocol.anomalies import Remedy
from everstep.elastic.protocol.attempts import Error, ErrorKind, Response
from everstep.elastic.protocol.bans import Ban, Source, Subject, bans_for_mismatches
from everstep.elastic.protocol.gpu_memory import MemoryProfile
from everstep.elastic.protocol.journal.checkpoints import (
    SnapshotDamagedEntry,
)
from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.journal.journaled import Journaled
from everstep.elastic.protocol.journal.recovery import GuestsRefusedEntry, PlanEntry
from everstep.elastic.protocol.messages import (
    Anomaly,
    CheckpointRefused,
    DeviceNotice,
    Failed,
    GuestsRefused,
    InPlaceFailed,
    OwnFilesObserved,
    PhaseDone,
    Quiesce,
    RankStarted,
    RecoveryChecked,
    RollbackRequested,
    SaveRequested,
    ScriptEnded,
    ScriptRaised,
    SnapshotDamaged,
    SnapshotInterval,
    SnapshotWritten,
    StepDone,
    StepTrained,
    WarmedUp,
    WorkerStatus,
)
from everstep.elastic.protocol.pair_tests import PairTested
from everstep.elastic.protocol.plan import NoPlan, Plan
from everstep.elastic.protocol.recovery_checks import CheckOutcome, RecoveryKind
from everstep.elastic.protocol.topology import Member
from everstep.elastic.protocol.updates import Update

HURRY = "the snapshot may have to be written at once"


class MegatronJob(Job):
    """The controller's state of a job on Megatron's loop, built from the store.

    The controller handles one event at a time, and calls `after_event` after each until the job is
    over. A recovery spans many events, in this order:

    1. The `record_` methods collect evidence. A lost rank leads straight to `stop_ranks`, while a
       script's error or a wrong result sets `_restart_for`, on which `complete_if_done` acts.
    2. `stop_ranks` begins a generation. The loss of another rank returns here from any later point.
    3. Once the nodes have reported their snapshots, `plan_now` chooses the state to load.
    4. `_plan_from` has the policy judge the old plan, and only then chooses a layout, which must
       respect the new bans. It may wait or end the job instead.
    5. `_publish_restart` sends the plan, and `record_phase` follows the ranks until they train.

    Invariants:

    - Nothing blocks. To wait, `plan_now` returns without a plan, and runs again from the top on a
      later event. So all that comes before `_publish_restart` must be safe to repeat.
    - No plan is made while the agents write a snapshot, whose memory new ranks could reuse.
    - The policy judges a plan once. Its record precedes the next plan among the effects, which are
      performed in order, so a new leader never finds a plan without the bans behind it.
    - `_restart_for` keeps the first reason, and only the next plan clears it.
    - A new leader has only the store, the journal and the workers' statuses (`recall`). Whatever
      must outlast this object has to be in one of them, which is why the parts annotate each plan.
    """

    loop = "megatron"
    saves: MegatronSaves
    updates: CommandUpdates
    passes_on_sigterm = True
    errors: FailureEvidence

    def __init__(self, inputs: JobInputs, now: float) -> None:
        super().__init__(inputs, now)
        self.updates = CommandUpdates(self.plans, self.shape)
        self.shape = self.updates.switch_shape(self.shape)
        self._rules = rules = rules_of(self.shape)
        checkpoints = inputs.checkpoints
        saves = MegatronSaves(checkpoints, rules, self.shape.workers, now)
        self._track_saves(saves, inputs, now)
        for plan in self.plans.values():
            saves.discard_steps(plan.generation, plan.resume_step)
        self.policy = policy = FailurePolicy(self, inputs.record, self._findings)
        self.errors = policy.evidence
        self._checks = RecoveryChecks(self, inputs.shape.workers)
        self._states = MegatronStates(self, saves, checkpoints, self._checks)
        self._requests = SnapshotRequests(self)
        self._end = MegatronEnding(
            self, self._states, policy, self._requests, checkpoints, inputs.shape.workers
        )
        self._search = SnapshotSearch(self, self._states, saves)
        self._terminations = Terminations(self, self._states, self._requests)
        self._replacements = Replacements(self)
        self._restrictions = Restrictions(self)
        self._retries = Retries(self, policy, self._states)
        self._rollbacks = Rollbacks(self, self._states, self._end)
        self._flaky = FlakyGpus(self, policy)
        self._controls = RerunControls(self)
        self._results = WrongResults(
            self, policy, self._states, self._end, self._rollbacks, self._flaky
        )
        self._shortage = Shortage(self, self._states, self._terminations, self._end)
        self._calibration = GuestCalibration(self, self._learn_slowdown)
        self._memory = MemoryReadings(self, self._learn_memory)
        self._pauses = Pauses(self)
        self._hung = HungRanks(self, self.errors)
        self._hung_storage = HungStorage(self, policy)
        self._in_place = InPlace(self, policy, self._pauses, self._why_new_processes)
        self._warm_ups = WarmUps(self, self._in_place)
        self._kept: RanksKept | None = None
        self._restart_for: str | None = None
        """The reason why the latest plan's ranks have stopped, if no worker failed."""

    @property
    def committed(self) -> int:
        """The last step that a rank reported and that was not rolled back."""
        return self._states.committed

    @property
    def _survives_a_pause(self) -> bool:
        """Whether new ranks would have a snapshot or a checkpoint to load."""
        return self._states.takes_snapshots or self.saves.is_on

    @property
    def may_pause(self) -> bool:
        """Whether the ranks could keep their state through a pause, or have only just saved it."""
        can_store = self._states.takes_snapshots or not self.saves.are_scripts_only
        return can_store or self.saves.is_fresh(self.committed)

    @property
    def planner(self) -> Planner:
        """The planner for the job's present shape."""
        return MegatronPlanner(self.shape)

    # Reports.

    def unfinished(self) -> Iterable[Member]:
        """Return all ranks, because the script may end long after its last step."""
        return self.placed

    def record_step(self, done: StepDone, is_timed: bool) -> None:
        """Record the step's time, which shows how long a restart took and how fast guests are."""
        self._memory.record(done.memory)
        self._requests.record_commit(done)
        self._pauses.record_step(done)
        self._warm_ups.record_step(done)
        if self._kept is not None:
            self._kept.record(done)
        if is_timed:
            self._calibration.record(done)

    def record_report(self, note: LoopReport, now: float) -> list[Effect]:
        """Record a report about the user's script or a snapshot. `complete_if_done` acts on it."""
        is_current = getattr(note, "generation", None) == max(self.plans, default=0)
        match note:
            case ScriptEnded() if is_current:
                self._end.record_script_end(note, now)
            case ScriptRaised() if note.relaunch is not None:
                # The ranks of a later plan compare the settings again.
                if is_current:
                    self._end.wanted_relaunch = note.relaunch
            case ScriptRaised() | GuestsRefused() if self.updates.was_reverted(note.generation):
                # The error came from a command that has been reverted.
                return []
            case ScriptRaised() if self.updates.is_on_trial(note.generation):
                self._fail_trial(f"{note.member.device} raised {note.error}", note.traceback)
            case GuestsRefused() if self.updates.is_on_trial(note.generation) and self._has_guests:
                self._fail_trial(f"guests cannot run: {note.reason}")
            case RecoveryChecked() if is_current:
                return self._record_check(note, now) + self._cut_pause_short(now)
            case GuestsRefused() if is_current:
                return self._refuse_guests(note, now)
            case ScriptRaised():
                if is_current and self._restart_for is None:
                    raised = " raised" if note.bug_in is None else ":"
                    self._restart_for = f"{note.member.device}{raised} {note.error}"
                has_run = self.committed >= self._states.first_step
                result = self.errors.record_exception(note, now, has_run=has_run)
                return result + self._cut_pause_short(now)
            case InPlaceFailed() if is_current:
                self.errors.add(Error(ErrorKind.IN_PLACE, note.reason, now, note.member))
                sign = f"on {note.member.device}, {note.reason}"
                what = "recovery in place" if self.plan and self.plan.is_in_place else "start"
                self._restart_for = self._restart_for or f"the {what} failed {sign}"
                return self._cut_pause_short(now)
            case RankStarted() if self._kept is not None:
                self._kept.record(note)
            case WarmedUp():
                return self._warm_ups.record(note)
            case PairTested():
                self.policy.record_test(note)
            case StepTrained() if is_current:
                self.commits.record_trained(note.step)
                self._checks.record_step(note)
            case SnapshotInterval():
                return self._states.record_interval(note)
            case OwnFilesObserved() if is_current:
                return self.saves.own_files.record(note)
            case SnapshotDamaged(node, snapshot, rank):
                self.quiescence.forget_shard(node, snapshot, rank)
                return [SnapshotDamagedEntry(node=node, step=snapshot.step, rank=rank)]
            case SnapshotWritten():
                self._states.writes.record(note)
            case SnapshotsFound():
                self._search.record_found(note)
        return []

    def _record_check(self, checked: RecoveryChecked, now: float) -> list[Effect]:
        verdict = checked.verdicts[0]
        if verdict.stops_ranks and self.updates.is_on_trial(checked.generation):
            self._fail_trial(verdict.reason)
            return []
        is_of_snapshot = verdict.stops_ranks and verdict.kind is RecoveryKind.SAME_LAYOUT
        if is_of_snapshot and self._loads_from_earlier_start:
            # Another command may have taken it, so it says nothing about this job's snapshots.
            error = Error(ErrorKind.EXCEPTION, verdict.reason, now, checked.member, is_in_load=True)
            self.errors.add(error)
            self._restart_for = self._restart_for or verdict.reason
            return []
        if verdict.stops_ranks and self._restart_for is None:
            self._stop_for(f"the recovery {verdict.kind.phrase} did not pass its check", now)
        entries = self._checks.record(checked)
        if verdict.outcome is CheckOutcome.VERIFIED:
            self._controls.is_repeatable = True
        self.policy.collect(now)
        return entries

    @property
    def _loads_from_earlier_start(self) -> bool:
        restore = self.plan.megatron.restore if self.plan and self.plan.megatron else None
        return restore is not None and restore.generation not in self.plans and not self.has_trained

    def _refuse_guests(self, refused: GuestsRefused, now: float) -> list[Effect]:
        """Ban reduced TP, because a rank has found it impossible or a guest could not start."""
        generation = refused.generation
        member = refused.member
        reason = refused.reason
        if self._has_guests and (kind := outage_in(refused.cause, has_run=False)):
            self._restart_for = self._restart_for or reason
            self.errors.add(Error(kind, reason, now, member, (member.device,)))
            return []
        known = self.policy.ban_of(Subject.REDUCED_TP)
        if rules_of(self.shape).why_no_guests or (known and known.source is not Source.FAILURES):
            return []
        ban = Ban(
            subject=Subject.REDUCED_TP,
            source=Source.RANK,
            reason=reason,
            # What a rank finds without any guest is a property of the script.
            until=now + DAY if self._has_guests else None,
            generation=generation,
        )
        self.policy.ban(ban)
        entry = GuestsRefusedEntry(generation=generation, member=str(member), reason=reason)
        return [*self.policy.store(), entry]

    def _stop_for(self, finding: str, now: float, *, is_rerun: bool = False) -> None:
        """Restart the ranks over a finding that has its own remedy, and is no failed attempt."""
        self._restart_for = self._restart_for or finding
        self.errors.add(Error(ErrorKind.HANDLED, finding, now, is_rerun=is_rerun))

    def record_failure(self, failed: Failed | DeviceNotice) -> JournalEntry:
        """Record a failure, or a warning about a GPU that may be about to fail."""
        if isinstance(failed, DeviceNotice):
            self._requests.record_warning(failed.failure.device)
        return super().record_failure(failed)

    def retry_load(self, refused: CheckpointRefused, now: float) -> list[Effect]:
        """Load an older state. If the storage is away, the failure policy decides instead."""
        cause = describe_refusal(refused)
        member = refused.member
        kind = ErrorKind.HANDLED if refused.is_damaged else ErrorKind.STORAGE
        self.errors.add(Error(kind, f"{cause}: {refused.reason}", now, member, (member.device,)))
        if self.stops_at_once:
            return []
        if refused.is_damaged:
            return self.stop_ranks(cause, now, urgent=True)
        entry = unreadable_entry(refused, self.policy.patience_left(now))
        return [entry, *self.stop_ranks(cause, now, urgent=True)]

    def _fail_trial(self, reason: str, traceback: str = "") -> None:
        """Record that the ranks failed with a new command from `everstep update`, which reverts it.

        The error is not counted against any GPU or against the previous training command.
        """
        self.updates.record_failure(reason, traceback)
        self._restart_for = self._restart_for or reason

    @property
    def _has_guests(self) -> bool:
        return self.plan is not None and bool(self.plan.guests)

    def record_phase(self, done: PhaseDone) -> list[Effect]:
        """Record that a rank finished a phase of its startup."""
        if self._kept is not None:
            self._kept.record(done)
        self.errors.record_corrections(done.why_hooks)
        return super().record_phase(done)

    def after_reports(self, effects: list[Effect], now: float) -> list[Effect]:
        """Journal what the latest recovery has kept, once it has led to a step."""
        if self._kept is None or (entry := self._kept.entry()) is None:
            return effects
        self._kept = None
        return [entry, *effects]

    def _is_guest(self, member: Member) -> bool:
        return self.plan is not None and member in self.plan.guest_members

    def record_anomaly(self, anomaly: Anomaly, now: float) -> list[Effect]:
        """Record a wrong result that the ranks have found.

        `complete_if_done` acts on the report. The report is accepted even if an unrelated recovery
        has begun, because a recovery restarts all ranks and none would report the result again.
        """
        if anomaly.needs_controller and self.updates.is_on_trial(anomaly.generation):
            self._fail_trial(f"{describe(anomaly, self.loop)}: {anomaly.reason}")
            return []
        result = self.anomalies.record(anomaly)
        if not result:
            return []
        is_current = anomaly.generation == max(self.plans)
        if is_current:
            self._controls.record(anomaly)
        result += self._results.count(anomaly, now, is_repeatable=self._controls.is_repeatable)
        if not is_current:
            return result
        cause = f"{describe(anomaly, self.loop)}: {anomaly.reason}"
        if anomaly.remedy in (Remedy.REDO, Remedy.SKIP, Remedy.ROLLBACK, Remedy.HALT):
            # Without snapshots, errors in ever other steps could keep the job from advancing.
            advances = self._states.takes_snapshots or self.has_trained
            self._stop_for(cause, now, is_rerun=anomaly.remedy is Remedy.REDO and advances)
        result += self._results.remedy(anomaly, cause, now)
        return result + self._cut_pause_short(now)

    def _cut_pause_short(self, now: float) -> list[Effect]:
        """Stop ranks at once that were to pause after a step that they have now abandoned."""
        if self._restart_for is None or not self.is_announced or self.stops_at_once:
            return []
        return self.stop_ranks(self._restart_for, now, urgent=True)

    def recall(
        self, statuses: Collection[WorkerStatus], journaled: Journaled, now: float
    ) -> list[Effect]:
        """Restore what the ranks have reported so far, after a change of leader.

        The reports are read from the workers' statuses and from the journal.
        """
        self.saves.recall(journaled)
        self._pauses.recall(journaled)
        self._states.recall(journaled)
        self._flaky.recall(journaled, now)
        self._controls.recall(journaled)
        result = self._rollbacks.recall(journaled)
        if not self.plans:
            return result
        for status in statuses:
            if not self._is_guest(status.member):
                self._memory.record(status.memory)
            if not self.saves.is_discarded(status.committed_in, status.committed):
                self._states.committed_before = max(self._states.committed_before, status.committed)
            if status.finalized is not None:
                result += self.saves.record(status.finalized, now)
            for note in (
                status.trained,
                status.checked,
                status.script,
                status.in_place_failed,
                status.guests_refused,
                status.own_files,
            ):
                if note is not None:
                    result += self.record_report(note, now)
            if status.anomaly is not None and status.anomaly.generation == max(self.plans):
                result += self.record_anomaly(status.anomaly, now)
        self._results.recall()
        self.policy.collect(now)
        return result

    def complete_if_done(self, now: float) -> list[Effect]:
        """End the job if its script has ended, or restart the ranks after a reported problem."""
        if self.plan is not None and self.committed >= self.plan.resume_step:
            self._results.readmit_suspects()
        result = self.end_if_saved(now)
        if self._announced or self.phases.is_interrupted:
            return result
        if self._has_guests and (ban := self.policy.ban_of(Subject.REDUCED_TP)):
            self._stop_for(f"guests cannot run: {ban.reason}", now)
        if self._restart_for is None:
            return result
        return result + self.stop_ranks(self._restart_for, now, urgent=True)

    def break_stall(self, awaited: Iterable[Member], now: float) -> list[Effect]:
        """Start a recovery from a deadlock, and report the ranks that caused it as hung."""
        hang = self.stalls.hang
        generation = self.generation
        result = super().break_stall(awaited, now)
        first = self.errors.first
        if self.generation == generation or (first and first.kind is ErrorKind.IN_PLACE):
            return result
        return [*self._hung.after_deadlock(hang, now), *result]

    def recover_blindly(self, cause: str, now: float, *, abort_all: bool = False) -> list[Effect]:
        """Start a recovery from a deadlock, or from a lost connection that nothing explains."""
        if abort_all:
            # Any other report, and the diagnosis of the deadlock, says more than this.
            self.errors.add(Error(ErrorKind.HANG, cause, now, is_late=True))
        # A link that broke one communicator may have broken idle ones too.
        return super().recover_blindly(cause, now, abort_all=True)

    # The ranks' processes.

    def _why_new_processes(self) -> str:
        """Return what in the job's present state rules out a recovery in place, or ""."""
        latest = max(self.plans)
        if self.ending is not None:
            return "the job is ending"
        if self._next_trial or self.updates.is_on_trial(latest):
            return "an update changes the command"
        if why := self._results.why_new_processes:
            return why
        if self._states.why_no_snapshots:
            return "the job takes no snapshots"
        return self._checks.why_new_processes

    def _with_processes(self, quiesce: Quiesce, now: float) -> Quiesce:
        is_terminated = self.ending is not None and self.ending.is_urgent
        if quiesce.urgent and (is_terminated or quiesce.generation == self._terminations.announced):
            quiesce = structs.replace(quiesce, after_sigterm=True)
        why_not = HURRY if quiesce.urgent and self._terminations.nodes else ""
        return self._in_place.add_to_order(quiesce, now, why_not)

    def quiesce(self, quiesce: Quiesce, now: float) -> JournalEntry:
        """Begin waiting for the ranks to leave the script or to be killed."""
        if quiesce.urgent and quiesce.in_place:
            self.errors.record_abort()
        return super().quiesce(quiesce, now)

    def _kill_leaving_ranks(self, now: float) -> list[Effect]:
        """Stop waiting for aborts that may be stuck, if the snapshot must be written soon."""
        order = self._announced
        is_late = self.ending or self._terminations.nodes
        if is_late and order and order.urgent and order.in_place and self.quiescence.awaited:
            return self.stop_ranks(HURRY, now, urgent=True)
        return []

    # Plans.

    def situation(self, now: float) -> PlannerInput:
        """Return the planner's input, without what is banned or must stay out of a rerun."""
        situation = self._results.restricting(super().situation(now))
        situation = dataclasses.replace(situation, rollback=self._states.why_back)
        return self._restrictions.applied_to(situation, self._results.bans_in(situation))

    def _findings(self) -> list[Ban]:
        """Return the bans that follow from the checks of recoveries and from a lack of memory."""
        bans = bans_for_mismatches(self._checks.mismatches)
        why = self._states.why_no_snapshots
        if why and Subject.SNAPSHOTS not in self.policy.banned_features():
            bans.append(Ban(subject=Subject.SNAPSHOTS, source=Source.RANK, reason=why))
        return bans

    def _learn_slowdown(self, slowdown: float) -> None:
        self.shape = self.shape.with_megatron(guest_slowdown=slowdown)

    def _learn_memory(self, memory: MemoryProfile | None) -> None:
        self.shape = self.shape.with_megatron(memory=memory)

    def nodes_in_use(self) -> frozenset[int]:
        """Return the nodes that the job needs, which therefore may not leave it.

        The job needs every node that runs ranks. Until these have committed a step, it also needs
        the nodes that have the in-memory snapshot from which they resume, or its fallback.
        """
        plan = self.plan
        nodes = super().nodes_in_use()
        if plan is None or plan.megatron is None:
            return nodes
        if not (self._states.needs_loaded or self.updates.is_on_trial(plan.generation)):
            return nodes
        return nodes.union(plan.megatron.servers)

    def begin_after(self, generation: int) -> None:
        """Continue the plan numbering of an earlier run, whose last plan was `generation`.

        If the job loads a snapshot from a later plan, the numbering continues from that plan.
        """
        on_disk = self._rules.snapshot_on_disk
        super().begin_after(max(generation, on_disk.generation if on_disk else 0))

    def retry_plan(self, now: float) -> list[Effect] | None:
        """Try again to make a plan that had to wait, as the first may for a look at the disk."""
        if not self.plans and self._search.is_waiting:
            return self.plan_now(now)
        return super().retry_plan(now)

    def _awaits_nodes(self, now: float) -> bool:
        """Return whether to wait for a node that has not yet listed its in-memory snapshots."""
        if self.members.agents.keys() <= self.quiescence.snapshots.keys():
            return False
        return self.quiescence.waited(now) < self.limits.lease_seconds

    def plan_now(self, now: float) -> list[Effect]:
        """Assign ranks to the ready workers in a new plan. If that is impossible, wait or halt."""
        if hung := self._hung.after_aborts(now):
            return hung
        result = self.updates.record_commit(self.committed)
        if ends := self._end.if_script_ended():
            return result + ends
        agents = self.members.agents
        holding = {node: agents[node].life for node in self.quiescence.snapshots if node in agents}
        result += self.saves.finalize_last(now) + self._states.writes.check(holding, now)
        if self._states.writes.is_under_way:
            # New ranks could reuse the memory that is being written.
            return result

        # Choose the state to load: the newest, unless a rollback wants an earlier one.
        if not (self._results.awaits_rerun or self._next_trial):
            self._rollbacks.take_request()
        self._rollbacks.aim()
        has_failed_load = self.errors.first is not None and self.errors.first.is_in_load
        if (waits := self._search.wait(now, has_failed_load=has_failed_load)) is not None:
            if not self._search.is_blind(now):
                return result + waits
            self._end.begin("halted", self.saves.location_fails)
            # Absent nodes may yet return with the last committed step, unless it is to be undone.
            return result + self._end.finish(None, saves_snapshots=not self._states.rollback)
        if (decided := self._rollbacks.decide()) is not None:
            return result + decided + self.plan_now(now)
        state = self._states.to_load()
        if isinstance(state, NoPlan) and self._states.may_start_over:
            state = RestorePoint(self._states.first_step - 1)
        if isinstance(state, NoPlan):
            if self.ending is None:
                self._end.begin("halted", self.failures.with_first_failure(state.reason))
            return result + self._end.finish(None)
        return result + self._plan_from(state, now)

    def _plan_from(self, state: RestorePoint, now: float) -> list[Effect]:
        """Make the plan whose ranks load `state`, or else wait or end the job."""
        result = self.updates.record_commit(state.step)
        result += self.policy.test_network(now)
        if self.policy.is_testing:
            return result
        result += self._judge(state, now)
        if not self.plans:
            self._flaky.ban_again(now)
        self.shape = self.updates.switch_shape(self.shape, self._next_trial)
        if self.ending is not None and (last := self._end.without_ranks(state, now)) is not None:
            return result + last

        # Write the snapshot first if its nodes are leaving, or a rollback abandons a checkpoint.
        is_leaving = self._terminations.hold_all_copies(state.holders)
        needs_copy = is_leaving or self._rollbacks.abandons_checkpoint(state)
        if needs_copy and (order := self._states.write(state, now)):
            return result + order
        if (waits := self._retries.wait(state, now)) is not None:
            return result + waits

        # Choose the layout, and publish it unless starting workers are worth waiting for.
        newest = state
        state = self._instead_of(newest)
        restart = self._states.restart_from(state)
        situation = self.situation(now)
        if state != newest:
            why = f"the snapshot of iteration {newest.step + 1} does not load"
            situation = dataclasses.replace(situation, rollback=why)
        if self.ending is None:
            situation = self._terminations.without_them(situation)
        chosen_from, plan = self._in_place.warmest(situation, restart, now)
        if isinstance(plan, NoPlan) and self._terminations.nodes:
            result += self._states.write(state, now)
        is_warm = self._in_place.is_warm(plan, now)
        waits = self._replacements.wait(situation, restart, plan, now, is_warm=is_warm)
        if waits is not None:
            return result + waits
        if isinstance(plan, Plan) and self._would_spoil_resume(plan, state):
            return result + self._end.finish(state)
        if isinstance(plan, Plan):
            if state.step < newest.step:
                self._rollbacks.move_aside(newest.step)
            plan = self._with_check(self._in_place.add_to_plan(plan, now), state, chosen_from, now)
            return result + self._end.store(now) + self._publish_restart(plan, now)

        # No layout is possible with these workers.
        if self.ending is not None:
            return result + self._end.by_writing(state, plan.reason, now)
        if not self.plans:
            may_start = self._may_get_workers(now, self.limits.corroboration_seconds)
            return result if may_start else result + self.halt(plan.reason, now)
        return result + self._shortage.wait(state, plan.reason, now)

    def _instead_of(self, state: RestorePoint) -> RestorePoint:
        """Return the checkpoint if the policy has given up the snapshot, or else `state`."""
        decision = self.policy.decision
        if decision is None or not decision.sets_snapshot_aside or self.ending is not None:
            return state
        checkpoint = self.policy.checkpoint
        # A rollback may have chosen a still older state since.
        return checkpoint if checkpoint and checkpoint.step <= state.step else state

    def _would_spoil_resume(self, plan: Plan, state: RestorePoint) -> bool:
        """Return whether the rest of a terminated job would turn its snapshot into a checkpoint.

        Back at its full size, Megatron would ignore that checkpoint's random states.
        """
        if self.ending is None or self.plan is None or not self._terminations.nodes:
            return False
        is_smaller = len(plan.whole_placement) < len(self.plan.whole_placement)
        return is_smaller and self._states.is_saved(state)

    def _judge(self, state: RestorePoint, now: float) -> list[Effect]:
        """Have the policy judge the latest plan, and halt or return to the old size if told to."""
        committed = max(state.step, self.committed)
        result = self.policy.judge(committed, now, self._in_place.error_in_leaving(now))
        result += self._leave_wrong_size(now)
        decision = self.policy.decision
        if decision is None or self.ending is not None:
            return result
        if decision.response is Response.HALT:
            self._end.begin(self._results.outcome, decision.reason)
        size = self.scaling.size_before(self.shape)
        if decision.response is Response.REVERT_SIZE and size is not None:
            reason = f"it could not train at a size of {self.shape.replicas}: {decision.reason}"
            self.shape = dataclasses.replace(self.shape, replicas=size)
            result += self.scaling.revert(reason, self.generation)
            self.resize(now)
        return result

    def _leave_wrong_size(self, now: float) -> list[Effect]:
        """Return to the script's own size, if one that the job has scaled to fails a later step."""
        why = self._checks.why_not(RecoveryKind.FEWER_REPLICAS)
        size = self.shape.scaling.first if self.shape.scaling else self.shape.replicas
        is_wrong = why and self._checks.has_stopped and self.has_trained
        if not is_wrong or size == self.shape.replicas or self.ending is not None:
            return []
        self.shape = dataclasses.replace(self.shape, replicas=size)
        result = self.scaling.revert(why, self.generation, size)
        self.resize(now)
        return result

    def _with_check(
        self, plan: Plan, state: RestorePoint, situation: PlannerInput, now: float
    ) -> Plan:
        """Make a rerun or a new kind of recovery repeat a step, if need be from an older state."""
        self._checks.follow_command(self.updates.applied)
        if self._controls.is_repeatable is False:
            self._checks.forget_verified()
        if self.ending or self._next_trial or self._states.rollback:
            check = self._checks.without_repeat(plan, is_trial=self._next_trial is not None)
            loaded = state
        elif self._results.awaits_rerun:
            check = self._checks.without_repeat(plan)
            loaded = self._controls.state_to_load(
                state, self._states.loadable(), self.committed, now
            )
        else:
            has_warm_spare = self._in_place.has_warm_spare(plan)
            check, loaded = self._states.to_check(plan, state, has_warm_spare=has_warm_spare)
        if loaded != state:
            earlier = plan_restart(self.shape, situation, self._states.restart_from(loaded))
            assert isinstance(earlier, Plan), "the layout does not depend on the state"
            plan = self._in_place.add_to_plan(earlier, now)
        return self._checks.annotate_plan(plan, check)

    def _publish_restart(self, plan: Plan, now: float) -> list[Effect]:
        before = self.plan
        committed = min(self.committed, plan.resume_step - 1)
        if before is not None:
            self._kept = RanksKept(self, plan, self._in_place.why_not(now), now)
        plan = self._rollbacks.annotate_plan(plan)
        plan = self._in_place.annotate_plan(plan)
        plan = self._with_snapshot_figures(plan, now)
        plan = self.policy.annotate_plan(plan)
        plan = self._flaky.annotate_plan(plan, now)
        self._results.carry_over(plan)
        plan = self._controls.annotate_plan(plan, is_rerun=self._results.awaits_rerun)
        result = self.policy.store()
        measured = self._calibration.annotate_plan(plan)
        measured = self._memory.annotate_plan(measured)
        result += self._publish(measured, now)

        self.policy.record_plan()
        self.saves.discard_steps(plan.generation, plan.resume_step)
        self._pauses.record_plan(plan.generation, now)
        self._warm_ups.record_plan(plan)
        self._shortage.record_plan()
        self._requests.record_plan()
        self._states.committed_before = committed
        self._restart_for = None
        self._states.rollback = None
        self._replacements = Replacements(self)
        return result

    def _with_snapshot_figures(self, plan: Plan, now: float) -> Plan:
        """Add the failure rate that spaces out snapshots, and say what their spacing has cost."""
        assert plan.megatron is not None
        between_failures = round(self.saves.between_failures(now), 1)
        megatron_plan = structs.replace(plan.megatron, between_failures=between_failures)
        reason = plan.reason
        if self.commits.trained >= plan.resume_step:
            reason += f"; training had got past iteration {self.commits.trained + 1}"
        return structs.replace(plan, megatron=megatron_plan, reason=reason)

    def await_adoption(self, involved: Iterable[Member]) -> None:
        """Begin waiting for the ranks to start, and watch for deadlocks at once."""
        super().await_adoption(involved)
        # Megatron builds its groups without a timeout that would help.
        self.watch_stalls()

    def _reported(self, plan: Plan) -> int:
        return self.committed

    def plan_entry(self, plan: Plan, before: Plan | None, lost_steps: int) -> PlanEntry:
        """Return the journal entry for `plan`."""
        return plan_entry(plan, before, self.shape, lost_steps)

    def _restored_entry(self, plan: Plan) -> JournalEntry:
        return restored_entry(plan)

    # Changes while the job trains.

    def running_checks(self) -> Sequence[Check]:
        """Return the checks of requests, of the guests' speed, of idle GPUs and of warnings."""
        checks = (
            self._calibration.calibrate,
            self._pauses.reconsider,
            self._warm_ups.order,
            self._requests.check,
        )
        return checks if self._results.awaits_rerun else (self._rollbacks.stop_for_request, *checks)

    def record_rollback_request(self, request: RollbackRequested) -> list[Effect]:
        """Queue a request from `everstep rollback`."""
        return self._rollbacks.record_request(request)

    def pays(self, before: float, after: float, now: float) -> bool:
        """Weigh a gain in throughput against the measured pause and the failure rate."""
        return self._pauses.pays(before, after, now)

    def postpone_growth(self, newcomers: Sequence[Member], now: float) -> list[Effect]:
        """Leave these workers to the next recovery, unless they are worth a pause."""
        return self._pauses.postpone_growth(newcomers, now)

    def awaits_warm_up(self, newcomers: Iterable[Member], now: float) -> bool:
        """Return whether these workers are still warming up, and are worth waiting for."""
        return self._warm_ups.are_awaited(newcomers, now)

    def postpone_scaling(self, replicas: int, now: float) -> list[Effect]:
        """Leave the growth to this size to the next recovery."""
        return self._pauses.postpone_scaling(replicas, now)

    @property
    def may_resize(self) -> bool:
        """Whether the job may resize now, without losing its state or reverting an update."""
        is_trying = self._planned_trial is not None and not self.has_trained
        is_unfit = self._checks.why_not(RecoveryKind.FEWER_REPLICAS)
        return super().may_resize and self._survives_a_pause and not (is_trying or is_unfit)

    def _size_problem(self, replicas: int) -> str:
        if not self._survives_a_pause:
            return "the job takes no snapshots and has no --save, so a restart would lose it"
        for ban in self.policy.record.bans:
            if 0 < replicas <= ban.replicas or ban.feature == Subject.FEWER_REPLICAS:
                return ban.reason
        return self._checks.why_not(RecoveryKind.FEWER_REPLICAS) or super()._size_problem(replicas)

    @property
    def _planned_trial(self) -> Update | None:
        return self.plan.megatron.trial if self.plan and self.plan.megatron else None

    def _update_problem(self, update: Update, now: float) -> str:
        shape = with_command(self.shape, update.shape)
        if shape.steps <= self.step_in_flight():
            return (
                f"the new command ends after iteration {shape.steps}, but the job has already done "
                f"{self.step_in_flight()}; give it more iterations, or stop the job"
            )
        if isinstance(plan := self._plan_with(shape, now), NoPlan):
            return f"the job cannot restart with the new command now: {plan.reason}"
        return ""

    def _plan_with(self, shape: JobShape, now: float) -> Plan | NoPlan:
        if not self._survives_a_pause:
            return NoPlan("it has neither snapshots nor --save, so a restart would lose the run")
        restart = Restart(RestorePoint(self.committed), self.committed, self.members.agents)
        return plan_restart(shape, self.situation(now), restart)

    def _with_update(self, plan: Plan, cause: str) -> tuple[Plan, list[Effect]]:
        return self.updates.annotate_plan(plan, self._next_trial, cause)

    def recall_updates(self, journaled: Journaled) -> list[Effect]:
        """Restore the state of `everstep update`, and the shape of the command that is running."""
        entries = self.updates.recall(journaled)
        self.shape = self.updates.switch_shape(self.shape, self._planned_trial)
        return entries

    # The end.

    def save_before_drain(self, now: float) -> list[Effect]:
        """Stop the ranks, so that the agents can write the snapshot."""
        return self._terminations.check(now)

    def after_event(self, now: float, *, is_tick: bool) -> list[Effect]:
        """Store the failure policy's record, and save if needed nodes were told to stop."""
        result = self._hung_storage.check(now, is_tick=is_tick)
        if not is_tick or self.phases.current in OVER:
            return result + self.policy.store()
        if self.has_trained and not self.is_announced:
            self.policy.release(now)
        self.policy.collect(now)
        stored = result + self.policy.store()
        return stored + (self._kill_leaving_ranks(now) or self._terminations.check(now))

    def halt(self, reason: str, now: float) -> list[Effect]:
        """End a job that cannot continue, after saving its committed steps."""
        return self._end.halt(reason, now)

    def discard_note(self) -> str:
        """Return the clause that counts the iterations that are not on disk, or "" if all are."""
        return self._end.discard_note(None)

    def resume_ending(self, request: SaveRequested | None) -> None:
        """Continue ending the job, if the previous leader had begun to."""
        self._end.take_over(request)

    def end_if_saved(self, now: float) -> list[Effect]:
        """End the job if its script has ended, or make progress on a requested shutdown."""
        # The run must know of an update before it ends with a checkpoint of the new command.
        return self.updates.record_commit(self.committed) + self._end.advance(now)
