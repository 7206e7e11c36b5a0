"""The controller's state of a job with hooks. This module is pure.

It connects the parts in this folder, which add the following to the phases that every `Job` has:

- **Training state** is in the agents' memory (`states`), so a plan waits for every agent's
  report. The wait for an agent that does not answer lasts health.lease_seconds, or longer if
  committed steps would be lost without it (`snapshot_search`).
- **A new plan stops all ranks**, so the job either waits for workers that are starting
  (`replacements`), or trains on until they are warm (`training_on`). It grows only if that is worth
  the pause (`pauses`), or was requested.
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
- **A wrong result** leads to a rerun or a halt (`wrong_results`, `suspects`).
- **A GPU that is proven wrong** is removed, unless many fail the same check (`proofs`).
- **Bad batches are skipped**, if need be from an earlier state, and also on request (`rollbacks`).
- **The command or the size may change** while the job runs (`updates`, `planned_changes`).
- **The script ends the job**, and to end sooner the job first saves (`shutdown`).
"""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Iterable, Sequence

from everstep.elastic.controller.base.events import Check, Effect, JobReport, SnapshotsFound
from everstep.elastic.controller.base.journal_entries import plan_entry
from everstep.elastic.controller.base.phases import ADOPTING, OVER
from everstep.elastic.controller.changes.guest_calibration import GuestCalibration
from everstep.elastic.controller.changes.memory_readings import MemoryReadings
from everstep.elastic.controller.changes.overruling import Overruling
from everstep.elastic.controller.changes.pauses import Pauses
from everstep.elastic.controller.changes.planned_changes import PlannedChanges
from everstep.elastic.controller.hangs.hung_ranks import HungRanks
from everstep.elastic.controller.hangs.hung_storage import HungStorage
from everstep.elastic.controller.policy.policy import FailurePolicy
from everstep.elastic.controller.policy.restrictions import Restrictions, situation_of
from everstep.elastic.controller.recovery.in_place import InPlace
from everstep.elastic.controller.recovery.plan_choice import PlanChoice
from everstep.elastic.controller.recovery.problems import Problems
from everstep.elastic.controller.recovery.ranks_kept import RanksKept
from everstep.elastic.controller.recovery.state_choice import StateChoice
from everstep.elastic.controller.recovery.training_on import TrainingOn
from everstep.elastic.controller.recovery.warm_ups import WarmUps
from everstep.elastic.controller.results.proofs import Proofs
from everstep.elastic.controller.results.rollbacks import Rollbacks
from everstep.elastic.controller.results.suspects import Suspects
from everstep.elastic.controller.results.wrong_results import WrongResults
from everstep.elastic.controller.shutdown.shutdown import Shutdown
from everstep.elastic.controller.snapshots.recovery_checks import RecoveryChecks
from everstep.elastic.controller.snapshots.snapshot_requests import SnapshotRequests
from everstep.elastic.controller.snapshots.snapshot_search import SnapshotSearch
from everstep.elastic.controller.snapshots.states import States
from everstep.elastic.controller.snapshots.terminations import HURRY, Terminations
from everstep.elastic.controller.state.job import Job, JobInputs
from everstep.elastic.planning.restore_points import RestorePoint
from everstep.elastic.planning.situation import PlannerInput
from everstep.elastic.protocol.attempts import Error, ErrorKind, Response
from everstep.elastic.protocol.bans import Ban, Source, Subject, bans_for_mismatches
from everstep.elastic.protocol.journal.checkpoints import SnapshotDamagedEntry
from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.journal.failures import FailureEntry
from everstep.elastic.protocol.journal.journaled import Journaled
from everstep.elastic.protocol.journal.recovery import PlanEntry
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
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.protocol.proofs import ChecksReported, ProofsFound
from everstep.elastic.protocol.topology import Member
from everstep.elastic.protocol.updates import Update


class HookedJob(Job):
    """The controller's state of a job with hooks, built from the store.

    The controller handles one event at a time, and calls `after_event` after each until the job is
    over. A recovery spans many events, in this order:

    1. The `record_` methods collect evidence. A lost rank leads straight to `stop_ranks`, while a
       script's error or a wrong result goes to `problems`, on which `complete_if_done` acts.
    2. `stop_ranks` begins a generation. The loss of another rank returns here from any later point.
    3. Once the nodes have reported their snapshots, `plan_now` runs, first with `state_choice`.
    4. The policy judges the old plan. Only then does `plan_choice` choose a layout, which must
       respect the new bans. Both choices may wait or end the job instead.
    5. `_publish_restart` sends the plan, and `record_phase` follows the ranks until they train.

    Invariants:

    - Nothing blocks. To wait, `plan_now` returns without a plan, and runs again from the top on a
      later event. So all that comes before `_publish_restart` must be safe to repeat.
    - No plan is made while the agents write a snapshot, whose memory new ranks could reuse.
    - The policy judges a plan once. Its record precedes the next plan among the effects, which are
      performed in order, so a new leader never finds a plan without the bans behind it.
    - A new leader has only the store, the journal and the workers' statuses (`recall`). Whatever
      must outlast this object has to be in one of them, which is why the parts annotate each plan.
    """

    def __init__(self, inputs: JobInputs, now: float) -> None:
        super().__init__(inputs, now)
        self.shape = self.updates.switch_shape(self.shape)
        workers = inputs.shape.workers

        # The failure policy, the training state and the end, on which most other parts rely.
        self.policy = policy = FailurePolicy(self, inputs.record, self._findings)
        self.errors = policy.evidence
        self._checks = checks = RecoveryChecks(self, workers)
        self._states = states = States(self, checks)
        self._overruling = Overruling(self, states, checks)
        self._requests = SnapshotRequests(self)
        self._end = end = Shutdown(self, states, policy, self._requests, workers)

        # What goes wrong.
        self._terminations = Terminations(self, states, self._requests)
        self._rollbacks = Rollbacks(self, states, end)
        self._suspects = Suspects(self)
        self._results = WrongResults(self, policy, states, end, self._rollbacks, self._suspects)
        self._problems = Problems(self, policy, states, checks, self._results)
        self._proofs = Proofs(self, self._rollbacks)
        self._hung = HungRanks(self, self.errors)
        self._hung_storage = HungStorage(self, policy)

        # What the job measures, and the changes that it makes while it trains.
        self.pauses = Pauses(self)
        self._calibration = GuestCalibration(self, self.pauses)
        self._memory = MemoryReadings(self)
        self._changes = PlannedChanges(self, states, checks)

        # The ranks' processes.
        self._in_place = InPlace(self, policy, self.pauses, states, checks, self._results)
        self._warm_ups = WarmUps(self, self._in_place)
        self._kept: RanksKept | None = None

        # The next plan.
        self._search = SnapshotSearch(self, states)
        self._restrictions = Restrictions(self)
        self._state_choice = StateChoice(
            self, states, self._search, self._rollbacks, self._results, end
        )
        self._plan_choice = PlanChoice(
            self,
            policy,
            states,
            self._rollbacks,
            self._terminations,
            self._in_place,
            TrainingOn(self, checks, self._in_place, self._warm_ups),
            checks,
            self._results,
            end,
        )

    @property
    def committed(self) -> int:
        """The last step that a rank reported and that was not rolled back."""
        return self._states.committed

    # Reports.

    def unfinished(self) -> Iterable[Member]:
        """Return all ranks, because the script may end long after its last step."""
        return self.placed

    def record_step(self, done: StepDone, is_timed: bool) -> None:
        """Record the step's time, which shows how long a restart took and how fast guests are."""
        self._memory.record(done.memory)
        self._requests.record_commit(done)
        self.pauses.record_step(done)
        if self._kept is not None:
            self._kept.record(done)
        if is_timed:
            self._calibration.record(done)

    def record_report(self, note: JobReport, now: float) -> list[Effect]:
        """Record a report about the user's script or a snapshot. `complete_if_done` acts on it."""
        is_current = getattr(note, "generation", None) == self.planned
        match note:
            case ScriptEnded() if is_current:
                self._end.record_script_end(note, now)
            case ScriptRaised() if note.relaunch is not None:
                # The ranks of a later plan compare the settings again.
                if is_current:
                    self._end.wanted_relaunch = note.relaunch
            case ScriptRaised():
                return self._problems.record_exception(note, now)
            case GuestsRefused():
                return self._problems.record_refused_guests(note, now)
            case RecoveryChecked() if is_current:
                return self._problems.record_check(note, now)
            case InPlaceFailed() if is_current:
                return self._problems.record_failed_start(note, now)
            case RankStarted() if self._kept is not None:
                self._kept.record(note)
            case WarmedUp():
                return self._warm_ups.record(note, now)
            case PairTested():
                self.policy.record_test(note)
            case StepTrained() if is_current:
                self.commits.record_trained(note.step)
                self._checks.record_step(note)
            case SnapshotInterval():
                return self._states.record_interval(note)
            case OwnFilesObserved() if is_current:
                return self.saves.own_files.record(note)
            case ProofsFound():
                return self._proofs.record(note, now)
            case ChecksReported() if is_current:
                return self._proofs.record_checks(note)
            case SnapshotDamaged(node, snapshot, rank):
                self.quiescence.forget_shard(node, snapshot, rank)
                return [SnapshotDamagedEntry(node=node, step=snapshot.step, rank=rank)]
            case SnapshotWritten():
                self._states.writes.record(note)
            case SnapshotsFound():
                self._search.record_found(note)
        return []

    def record_failure(self, failed: Failed | DeviceNotice, entry: FailureEntry) -> None:
        """Learn from a failure, or from a warning about a GPU that may be about to fail."""
        if isinstance(failed, DeviceNotice):
            self._requests.record_warning(failed.failure.device)
        self._proofs.record_failure(entry)

    def refuse_checkpoint(self, refused: CheckpointRefused, now: float) -> list[Effect]:
        """Load an older state. If the storage is away, the failure policy decides instead."""
        result = self.saves.exclude(refused)
        if refused.generation != self.planned:
            return result
        return result + self._problems.record_refused_checkpoint(refused, now)

    def record_phase(self, done: PhaseDone) -> list[Effect]:
        """Record that a rank finished a phase of its startup."""
        if self._kept is not None:
            self._kept.record(done)
        self.errors.record_corrections(done.why_hooks)
        return super().record_phase(done)

    def after_reports(self, effects: list[Effect]) -> list[Effect]:
        """Journal what the latest recovery has kept, once it has led to a step."""
        if self._kept is None or (entry := self._kept.entry()) is None:
            return effects
        self._kept = None
        return [entry, *effects]

    def _is_guest(self, member: Member) -> bool:
        return self.plan is not None and member in self.plan.guest_members

    def record_anomaly(self, anomaly: Anomaly, now: float) -> list[Effect]:
        """Record a wrong result that the ranks have found. `complete_if_done` acts on it."""
        proofs = self._proofs.record_anomaly(anomaly, now)
        return self._problems.record_anomaly(anomaly, now) + proofs

    def recall(
        self, statuses: Collection[WorkerStatus], journaled: Journaled, now: float
    ) -> list[Effect]:
        """Restore what the ranks have reported so far, after a change of leader.

        The reports are read from the workers' statuses and from the journal.
        """
        self.saves.recall(journaled, self.plans)
        self.pauses.recall(journaled)
        self._states.recall(journaled)
        self._suspects.recall(journaled)
        self._proofs.recall(journaled, now)
        result = self._rollbacks.recall(journaled)
        if not self.plans:
            return result
        self.anomalies.recall(journaled, max(self.plans))
        for status in statuses:
            if not self._is_guest(status.member):
                self._memory.record(status.memory)
            if not self.saves.is_discarded(status.committed_in, status.committed):
                self._states.committed_before = max(self._states.committed_before, status.committed)
            if status.finalized is not None:
                result += self.saves.record_complete(status.finalized)
            for note in (
                status.trained,
                status.checked,
                status.script,
                status.in_place_failed,
                status.guests_refused,
                status.own_files,
                status.proofs,
            ):
                if note is not None:
                    result += self.record_report(note, now)
            if status.anomaly is not None and status.anomaly.generation == max(self.plans):
                result += self.record_anomaly(status.anomaly, now)
        self._hung.recall(journaled, now)
        self._results.recall()
        self.policy.collect()
        return result

    def complete_if_done(self, now: float) -> list[Effect]:
        """End the job if its script has ended, or restart the ranks after a reported problem."""
        if self.plan is not None and self.committed >= self.plan.resume_step:
            self._results.readmit_suspects()
        result = self.end_if_saved(now)
        if self.announced or self.phases.is_interrupted:
            return result
        return result + self._problems.stop_ranks_if_due(now)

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

    def _with_processes(self, quiesce: Quiesce) -> Quiesce:
        quiesce = self._terminations.add_to_order(quiesce)
        why_not = HURRY if quiesce.urgent and self._terminations.nodes else ""
        return self._in_place.add_to_order(quiesce, why_not)

    def quiesce(self, quiesce: Quiesce, now: float) -> JournalEntry:
        """Begin waiting for the ranks to leave the script or to be killed."""
        if quiesce.urgent and quiesce.in_place:
            self.errors.record_abort()
        return super().quiesce(quiesce, now)

    # Plans.

    def situation(self) -> PlannerInput:
        """Return the planner's input, without what is banned or must stay out of a rerun."""
        situation = self._results.restricting(situation_of(self))
        situation = dataclasses.replace(situation, rollback=self._states.why_back)
        return self._restrictions.applied_to(situation, self._results.bans_in(situation))

    def _findings(self) -> list[Ban]:
        """Return the bans that follow from the checks of recoveries and from a lack of memory."""
        bans = bans_for_mismatches(self._checks.mismatches)
        why = self._states.why_no_snapshots
        if why and Subject.SNAPSHOTS not in self.bans.features():
            bans.append(Ban(subject=Subject.SNAPSHOTS, source=Source.RANK, reason=why))
        return bans

    def nodes_in_use(self) -> frozenset[int]:
        """Return the nodes that the job needs, which therefore may not leave it.

        The job needs every node that runs ranks. Until these have committed a step, it also needs
        the nodes that have the in-memory snapshot from which they resume, or its fallback.
        """
        plan = self.plan
        nodes = super().nodes_in_use()
        if plan is None:
            return nodes
        if not (self._states.needs_loaded or self.updates.is_on_trial(plan.generation)):
            return nodes
        return nodes.union(plan.megatron.servers)

    def begin_after(self, generation: int) -> None:
        """Continue the plan numbering of an earlier run, whose last plan was `generation`.

        If the job loads a snapshot from a later plan, the numbering continues from that plan.
        """
        on_disk = self.shape.megatron.snapshot_on_disk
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

        # A replay's proofs stop the ranks at once, so no tick may have come since.
        result += self._proofs.check(now)
        self._checks.faulty = self._proofs.faulty()
        has_failed_load = self.errors.first is not None and self.errors.first.is_in_load
        effects, state = self._state_choice.choose(now, has_failed_load=has_failed_load)
        result += effects
        if state is None:
            return result
        result += self.updates.record_commit(state.step)

        result += self._overruling.lift_bans()
        result += self.policy.test_network(now)
        if self.policy.is_testing:
            return result
        result += self._judge(state, now)
        # A snapshot on disk shows that storage works, and outlives an attempt that fails too.
        is_safe = not self._states.is_unsaved(state)
        self.saves.are_given_up = self.policy.record.cannot_save and is_safe
        if not self.plans:
            self._suspects.ban_again(now)
        self.shape = self.updates.switch_shape(self.shape, self.next_trial)

        choice = self._plan_choice.choose(state, now)
        if isinstance(choice, list):
            return result + choice
        return result + self._end.store(now) + self._publish_restart(choice, now)

    def _judge(self, state: RestorePoint, now: float) -> list[Effect]:
        """Have the policy judge the latest plan, and halt or return to the old size if told to."""
        committed = max(state.step, self.committed)
        result = self.policy.judge(committed, now, self._in_place.error_in_leaving(now))
        result += self._changes.leave_wrong_size()
        decision = self.policy.decision
        if decision is None or self.ending is not None:
            return result
        if decision.response is Response.HALT:
            self._end.begin(self._results.outcome, decision.reason)
        size = self.scaling.size_before(self.shape)
        if decision.response is Response.REVERT_SIZE and size is not None:
            reason = f"it could not train at a size of {self.shape.replicas}: {decision.reason}"
            result += self.return_to_size(size, reason)
        return result

    def _publish_restart(self, plan: Plan, now: float) -> list[Effect]:
        before = self.plan
        committed = min(self.committed, plan.resume_step - 1)
        if before is not None:
            self._kept = RanksKept(self, plan, self._in_place.why_not(), now)
        plan = self._rollbacks.annotate_plan(plan)
        plan = self._in_place.annotate_plan(plan)
        plan = self._warm_ups.annotate_plan(plan)
        plan = self._states.annotate_plan(plan, now)
        plan = self.policy.annotate_plan(plan)
        plan = self._proofs.annotate_plan(plan, now)
        self._results.carry_over(plan)
        result = self.policy.store()
        measured = self._calibration.annotate_plan(plan)
        measured = self._memory.annotate_plan(measured)
        cause = self.failures.with_first_failure(self.announced.cause if self.announced else "")
        measured, reverted = self.updates.annotate_plan(measured, self.next_trial, cause)
        result += self._publish(measured, now) + reverted

        self.policy.record_plan()
        self.pauses.record_plan(plan.generation, now)
        self._warm_ups.record_plan(plan)
        self._plan_choice.record_plan()
        self._problems.record_plan()
        self._requests.record_plan()
        self._states.committed_before = committed
        self._states.rollback = None
        return result

    def await_adoption(self) -> None:
        """Begin waiting for the ranks to start, and watch for deadlocks at once."""
        super().await_adoption()
        # Megatron builds its groups without a timeout that would help.
        self.watch_stalls()

    def plan_entry(self, plan: Plan, before: Plan | None, lost_steps: int) -> PlanEntry:
        """Return the journal entry for `plan`."""
        return plan_entry(plan, before, self.shape, lost_steps)

    # Changes while the job trains.

    def running_checks(self) -> Sequence[Check]:
        """Return the checks of requests, of the guests' speed, of idle GPUs and of warnings."""
        checks = (
            self._rollbacks.stop_for_faulty,
            self._calibration.calibrate,
            self.pauses.reconsider,
            self._warm_ups.order,
            self._requests.check,
            self._end.leave_refused_saves,
        )
        if self._results.awaits_rerun:
            return checks
        return self._rollbacks.stop_for_request, *checks, self._overruling.restart_for_snapshots

    def record_rollback_request(self, request: RollbackRequested) -> list[Effect]:
        """Queue a request from `everstep rollback`."""
        return self._rollbacks.record_request(request)

    def awaits_warm_up(self, newcomers: Iterable[Member], now: float) -> bool:
        """Return whether these workers are still warming up, and are worth waiting for."""
        return self._warm_ups.are_awaited(newcomers, now)

    @property
    def may_pause(self) -> bool:
        """Whether the ranks could keep their state through a pause, or have only just saved it."""
        return self._changes.may_pause

    @property
    def may_resize(self) -> bool:
        """Whether the job may resize now, without losing its state or reverting an update."""
        return super().may_resize and self._changes.may_resize

    def _size_problem(self, replicas: int) -> str:
        return self._changes.size_problem(replicas) or super()._size_problem(replicas)

    def update_problem(self, update: Update) -> str:
        return self._changes.update_problem(update)

    def recall_updates(self, journaled: Journaled) -> list[Effect]:
        """Restore the state of `everstep update`, and the shape of the command that is running."""
        entries = super().recall_updates(journaled)
        self.shape = self.updates.switch_shape(self.shape, self._changes.planned_trial)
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
        if self.phases.current in ADOPTING:
            result += self._warm_ups.order(now)
        if self.has_trained and not self.is_announced:
            result += self.policy.release(now, has_trained=True)
        result += self._proofs.check(now)
        result += self._overruling.lift_bans()
        self.policy.collect()
        result += self.policy.store()
        result += self._terminations.kill_leaving_ranks(now) or self._terminations.check(now)
        return result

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
