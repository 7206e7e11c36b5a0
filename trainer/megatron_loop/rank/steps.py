"""The work that everstep does between the steps of Megatron's loop: snapshots, votes and saves.

A snapshot is taken at the very end of a step, after the step's evaluation and save. If a failure
interrupts either of them, the step has no snapshot, and is redone together with both.
`snapshot_schedule` chooses the steps that get one, and commits it by the ranks' votes. The same
votes decide after which step all ranks save a checkpoint, exit, or pause for a new plan.

They also bring each step's loss, one step late. If it is suspect, the step's snapshot is withheld,
and the ranks abandon both steps. Only a save or an evaluation waits for the loss at once.
"""

from __future__ import annotations

import atexit
import math
import sys
import time
from collections.abc import Iterator
from concurrent.futures import Future
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from typing import Any

import torch
from torch import Tensor

from everstep.elastic.protocol.bans import Subject
from everstep.elastic.protocol.messages import (
    OwnFilesObserved,
    Quiesce,
    RecoveryPhase,
    SaveRequested,
    ScriptEnded,
    SnapshotRequested,
)
from everstep.elastic.protocol.own_files import OwnFiles
from everstep.elastic.run_files.output import say
from everstep.elastic.run_files.script_output import TRAINS, mark_of
from everstep.elastic.snapshots.pace import LONGEST_INTERVAL, is_urgent_for_some
from everstep.elastic.worker.link import AgentLink, Received
from everstep.health.heartbeat import Activity
from everstep.trainer.megatron_loop.adapter import corrections, features, hooks, library
from everstep.trainer.megatron_loop.adapter.bridge.loop import BridgeLoop
from everstep.trainer.megatron_loop.adapter.bridge.mimo_loop import MimoLoop
from everstep.trainer.megatron_loop.adapter.fsdp.shards import is_megatron_fsdp
from everstep.trainer.megatron_loop.adapter.snapshots import audit
from everstep.trainer.megatron_loop.adapter.snapshots.loop_start import LoopStart
from everstep.trainer.megatron_loop.adapter.snapshots.state import TrainingState
from everstep.trainer.megatron_loop.adapter.steps.finished_data import (
    FinishedData,
)
from everstep.trainer.megatron_loop.adapter.steps.loads import read_in_full
from everstep.trainer.megatron_loop.adapter.steps.loggers import LoggerHooks
from everstep.trainer.megatron_loop.adapter.steps.loop import Logged, MegatronLoop
from everstep.trainer.megatron_loop.base import sigterm
from everstep.trainer.megatron_loop.base.assignment import RankContext
from everstep.trainer.megatron_loop.base.errors import Paused
from everstep.trainer.megatron_loop.base.exit_signal import exit_signal
from everstep.trainer.megatron_loop.checkpoints.loading import (
    check_load,
    chosen_iteration,
    move_skipped,
    prepare_load,
)
from everstep.trainer.megatron_loop.checkpoints.save_watch import SaveWatch
from everstep.trainer.megatron_loop.checkpoints.saves import RankSaver
from everstep.trainer.megatron_loop.communicators import keeper
from everstep.trainer.megatron_loop.metrics.loggers import Loggers, attempt_of
from everstep.trainer.megatron_loop.metrics.run_follower import RunFollower
from everstep.trainer.megatron_loop.metrics.step_reports import StepReports, readings_in
from everstep.trainer.megatron_loop.rank.recovery_check import RecoveryCheck
from everstep.trainer.megatron_loop.reduced_tp.guest_exchange import GuestCheck
from everstep.trainer.megatron_loop.reruns.diagnosis import RerunVerdict
from everstep.trainer.megatron_loop.reruns.reruns import Reruns
from everstep.trainer.megatron_loop.reruns.suspect_steps import SuspectSteps, Withheld
from everstep.trainer.megatron_loop.reruns.vetoes import Vetoes
from everstep.trainer.megatron_loop.snapshots.own_state import OwnState
from everstep.trainer.megatron_loop.snapshots.resume import Resume
from everstep.trainer.megatron_loop.snapshots.snapshot_schedule import SnapshotSchedule
from everstep.trainer.megatron_loop.snapshots.snapshots import SmallState, Snapshots
from everstep.trainer.megatron_loop.votes.votes import VoteResult, Votes
from everstep.trainer.megatron_loop.warm_up.payoff import FirstIterationTimer
from everstep.trainer.megatron_loop.watch.watch import RankMonitor
from everstep.trainer.numerics.loss_curve import Reading
from everstep.trainer.numerics.spike import FIRST_VALUES

SAVE = "save"
EXIT = "exit"
PAUSE = "pause"
UNSAVED = "unsaved iterations"
"""The key of `RankSaver.unsaved` among a snapshot's values."""
BEING_SAVED = "step being saved"
"""The key of the step whose asynchronous save was under way when a snapshot was taken."""
AUDIT_STEPS = 32
"""The first interval between two searches for a fork's own state. It then keeps doubling."""


class StepCoordinator:
    """The hooks that run between Megatron's steps to take snapshots and save checkpoints.

    This is the `steps.loop.Listener` of each rank of a full replica, for one plan. Create it before
    the script runs, and close `resources` when the plan has ended. The calls come in this order:

    1. `model_built` loads the plan's snapshot, if any, and `training_begins` sets up new ones.
       `_loop_begins` confirms the loaded state once more, after all of the script's own setup.
    2. Each step has `step_begins`, `update_begins`, `step_logged`, any `evaluating` and `saving`,
       and `step_ends`, unless Megatron itself exits there. A skipped one has only `step_skipped`.
    3. `step_ends` counts the previous vote and obeys it. If training continues, it casts the next
       ballot, and only then takes a snapshot that is due, because that may have to await the vote.
    4. `loop_exits` or `training_ended` secures the last checkpoint, and `script_ended` reports the
       remaining steps. A pause raises `Paused` instead, and a failure may end any of these calls.

    Invariants:

    - All ranks cast the same votes in the same order. A request reaches them at different times,
      so `receive` only notes it, and a vote decides when they all save, pause or exit.
    - `_vote` is counted before `_cast_ballot` replaces it, or a commit or an order would be lost.
    - The optimizer changes no tensor that a snapshot is still copying (`update_begins`).
    - An aborted collective leaves garbage without an error (`soundness`), so a vote comes before
      every `saving` block and every `_report` of a committed step.
    - A vote's losses are judged before its commit is counted, so that a suspect step is abandoned
      while the snapshot before it still exists.
    """

    def __init__(
        self,
        assignment: RankContext,
        link: AgentLink,
        watch: RankMonitor,
        votes: Votes,
        guests: GuestCheck,
        resources: ExitStack,
    ) -> None:
        self._assignment = assignment
        self._link = link
        self._watch = watch
        self._guests = guests
        self._interruption = watch.interruption
        self._may_stay = assignment.config.megatron.may_stay
        self._resources = resources
        gpus = len(assignment.plan.placement)
        self._loggers = Loggers(
            assignment.logs / "loggers",
            self._interruption if self._may_stay else None,
            partial(attempt_of, assignment),
            RunFollower(assignment.logs.parent, gpus, assignment.spec.clock.now),
        )
        resources.callback(self._loggers.plan_ends)
        if assignment.rank == assignment.world_size - 1:
            hooks.attach(LoggerHooks(self._loggers))
            atexit.register(self._loggers.close)
            resources.callback(atexit.unregister, self._loggers.close)
        # Megatron measures --exit-duration-in-mins by the wall clock.
        spec = assignment.spec
        job_started = time.time() - (spec.clock.now() - spec.started_at)  # noqa: TID251
        of_bridge = MimoLoop if assignment.config.megatron.modules else BridgeLoop
        loop = of_bridge if assignment.config.megatron.bridge else MegatronLoop
        self._loop: BridgeLoop | MegatronLoop = loop(self, job_started)
        self._reports = StepReports(assignment, link)
        resources.callback(self._reports.close)
        self._state: TrainingState
        self._snapshots: Snapshots | None = None
        self.votes = votes
        self._vote: Future[VoteResult] | None = None
        """The vote that `_cast_ballot` has begun, until it is counted."""
        self._votes_cast = 0
        self.step_began = 0.0
        self._evaluation_began = 0.0
        self._done = assignment.plan.resume_step - 1
        """The newest step that was loaded, logged or skipped. It may not be committed yet."""
        self._schedule = SnapshotSchedule(
            assignment, link, watch, votes, lambda: self._done, self._small_state, self._proof
        )
        # The link's thread sets these three.
        self._save_request = assignment.save_request
        self._wants_pause = False
        self._is_node_leaving = False
        self._saves = RankSaver(assignment, link, watch, votes, chosen_iteration(assignment))
        resources.callback(self._saves.close)
        self._saves.spike_since = lambda: self._reports.spike_since
        self._owes_checkpoint = False
        """Whether a save was unfinished when the loaded snapshot was taken."""
        self._has_loop_ended = False
        self._is_retrying = False
        self._being_saved: int | None = None
        self._is_between_steps = False
        self._is_own_save = False
        self._can_read_state = True
        self._is_loading = False
        self._has_begun = False
        self._own = OwnState(self.do_without_snapshots)
        resources.callback(self._own.close)
        self._next_audit = 0
        self._files = SaveWatch(assignment, watch, votes, self._files_observed)
        resources.callback(self._files.close)
        self._saves.on_cut_short = self._files.save_cut_short
        self._has_awaited_files = False
        self._resume: Resume | None = None
        """The recovery from a snapshot, until its first step begins."""
        if assignment.megatron.restore is not None:
            self._resume = Resume(assignment, votes, self._own, self._interruption)
            resources.callback(self._resume.close)
        self._check = RecoveryCheck(assignment, link, watch, votes)
        hooks.attach(self._loop)
        prepare_load(assignment, self._load_early, votes)
        self._reruns = Reruns(assignment, link, watch, self, guests.rerun_results)
        self._judges_losses = assignment.config.rerun.judges_losses
        self._vetoes = Vetoes(assignment.world_size, len(assignment.replica_groups))
        self._vetoes.is_ending = bool(assignment.save_request and assignment.save_request.last)
        self._reruns.why_inexact = lambda passed: self._vetoes.why_inexact(self._state, passed)
        policy = self._reruns.policy
        self._suspects = SuspectSteps(votes, policy, self._objection_to, self._veto, self._vetoed)
        self._last_veto = ""
        self._kept_evaluation = -LONGEST_INTERVAL
        self._held_error: RuntimeError | None = None
        self._created_at = spec.clock.now()
        self._start_seconds = 0.0
        self._first_iteration = FirstIterationTimer(assignment)
        # The ranks look for a sign of trouble themselves, before the first snapshot.
        why = assignment.config.megatron.never_snapshots or self._check.why_no_snapshots
        self._schedule.rule_out(why, reports=assignment.rank == 0)

    def receive(self, message: Received) -> None:
        """Handle a message from the node's agent. This runs in the connection's thread."""
        if isinstance(message, SaveRequested):
            self._save_request = message
            self._vetoes.is_ending |= message.last
        elif isinstance(message, SnapshotRequested):
            self._schedule.receive(message)
            self._vetoes.is_ending |= message.is_urgent
            self._is_node_leaving |= message.is_urgent or message.is_node_leaving
        elif isinstance(message, Quiesce):
            self._wants_pause = True
        if self._is_node_leaving or (isinstance(message, SaveRequested) and message.last):
            exit_signal.is_dealt_with.set()

    def do_without_snapshots(self, why: str) -> None:
        """Recover from checkpoints from now on, as `SnapshotSchedule.give_up` describes."""
        self._schedule.give_up(why)

    # The start.

    def _load_early(self, state: TrainingState) -> None:
        assert self._resume is not None
        self._begin_loading(state)
        self._resume.load_early(state)

    def _begin_loading(self, state: TrainingState) -> None:
        self._state = state
        if not self._is_loading:
            self._is_loading = True
            why_hooks = corrections.why_needed(self._assignment.plan.resume_step)
            self._link.send(self._assignment.phase_done(RecoveryPhase.REBUILD, why_hooks))
            self._watch.show(Activity.RESHARD)
            self._check_megatron()

    def model_built(self, state: TrainingState) -> None:
        """Load the in-memory snapshot, if the controller chose one to resume from."""
        assignment = self._assignment
        self._watch.time_model(state.model)
        self._begin_loading(state)
        # Megatron 0.14 and 0.15 fill DDP's buffers on a stream for which nothing waits.
        torch.cuda.synchronize()
        if self._resume is None:
            self._reports.take_over((), {})
        else:
            index = self._resume.load(state)
            self._reports.take_over(index.unreported, self._resume.values)
            # A snapshot on disk may be from an earlier start, whose time is not part of this step.
            if not assignment.megatron.folder:
                self._reports.add_save(index.save_seconds)
            self._owes_checkpoint = index.owes_checkpoint
            self._being_saved = self._resume.values.get(BEING_SAVED)
            self._saves.unsaved = set(self._resume.values.get(UNSAVED, ()))
            if index.owes_checkpoint:
                hooks.attach(FinishedData())
        check_load(assignment, state.iteration)
        self._files.state_loaded(state.iteration, self._resume.values if self._resume else {})
        self._done = state.iteration - 1
        self._guests.state_loaded(state)
        self._link.send(self._assignment.phase_done(RecoveryPhase.RESHARD))

    def training_begins(self) -> None:
        """Set up the in-memory snapshots of the training state before the first step.

        A recovery takes no snapshot of the state that it has loaded. The agents keep the loaded one
        until the ranks have committed a later step.
        """
        assignment = self._assignment
        self._confirm_resume()
        self._state.optimizer.find_again()
        move_skipped(assignment, self._done + 1, read_in_full())
        self._saves.training_begins()
        self._snapshots = self._schedule.start(
            self._state.optimizer, self._loggers, self._resources
        )
        self._resources.callback(self._suspects.close)
        hooks.attach(LoopStart(self._loop_begins), audit.SavedEntries(self.do_without_snapshots))
        if self._resume is not None:
            self._state.load_random_states()
            if assignment.megatron.commits_on_load:
                self._exchange_metrics("loaded")
                self._report(self._done)
        self._guests.training_begins(self._loop.training_callback, self._own.outside_optimizer())
        keeper.evict()
        self._interruption.check()
        # A framework may have replaced `print` with its logger.
        sys.stdout.write(f"{mark_of(assignment.rank, assignment.plan.generation, TRAINS)}\n")
        self._link.send(keeper.counts())
        self._link.send(self._assignment.phase_done(RecoveryPhase.RESUME))

    def _confirm_resume(self) -> None:
        if self._resume is not None:
            self._resume.confirm()

    def _loop_begins(self) -> None:
        """End the start, once the script has done all of its initialization."""
        if self._has_begun or self._snapshots is None:
            return
        self._has_begun = True
        if self._resume is not None:
            self._resume.finish()
            self._resume = None
        elif self._state.iteration and self._assignment.rank == 0:
            audit.warn_of_unsaved_state(self._state.iteration)
        self._check.training_begins()

    def _audit(self) -> None:
        """Look for state beyond stock Megatron's, much of which exists only after a step."""
        self._own.find(self._state.additions())
        why = self._state.why_incomplete()
        if not (why or self._assignment.config.megatron.stateless_saves):
            flags = library.current().arguments()
            expected = audit.why_files_are_expected(flags, self._loop.callbacks)
            why = expected and audit.why_not_by_script(flags, self._loop.callbacks)
            self._files.suspicion = "" if why else expected
        if why:
            self.do_without_snapshots(why)
        # Other state appears after a warm-up, or after the overflows of float16.
        self._next_audit = self._done + max(
            AUDIT_STEPS, self._done - self._assignment.plan.resume_step
        )

    def _observe(self, step: int, agreed: frozenset[str]) -> None:
        """Look at the script's code, loaders and files, before `step` gets a snapshot."""
        assert self._snapshots is not None
        if self._snapshots.are_on or self._schedule.is_suspended:
            if step >= self._next_audit or self._saves.newest == step:
                self._audit()
            lacks_position = self._state.loaders.lacks_savable_position
            if lacks_position and (why := audit.why_not_by_loader(library.current().arguments())):
                self.do_without_snapshots(why)
        self._files.step_ends(step + 1, agreed)
        if self._files.allows_snapshots:
            self._schedule.resume()

    def _files_observed(self, files: OwnFiles) -> None:
        assignment = self._assignment
        if assignment.config.megatron.is_trusted:
            if files.why_no_snapshots and assignment.rank == 0:
                self.do_without_snapshots(files.why_no_snapshots)
            return
        if assignment.rank == 0:
            sender = assignment.plan.generation, assignment.spec.member
            self._link.send(OwnFilesObserved(*sender, self._done, files))
        if files.why_no_snapshots:
            self._schedule.suspend()

    def _check_megatron(self) -> None:
        """Do without snapshots if this node's Megatron lacks what they need."""
        why = features.why_no_snapshots(has_fsdp=any(map(is_megatron_fsdp, self._state.model)))
        if why and self._assignment.megatron.restore is not None:
            raise RuntimeError(f"The snapshot cannot be loaded, because {why}. {features.REMEDY}.")
        why = why or self._assignment.megatron.banned_features.get(Subject.SNAPSHOTS, "")
        self._can_read_state = not why
        self._schedule.rule_out(why)

    # A step.

    def _before_step(self) -> None:
        """Before this plan's first step, save any checkpoint that is due."""
        self._loop_begins()
        self._save_if_owed()
        if self._assignment.megatron.saves_first:
            self.loop_exits()
            self._loop.finish_saving()
            raise SystemExit

    def step_skipped(self, step: int) -> None:
        """Count a skipped step as done. It has no snapshot and no report."""
        self._interruption.check()
        self._before_step()
        self._done = step

    def step_begins(self, step: int) -> None:
        """Start a step."""
        self._is_between_steps = False
        self._before_step()
        self._files.step_begins(step + 1)
        self._watch.profile(step)
        self.step_began = self._assignment.spec.clock.now()
        self._guests.step_begins(step)
        self._watch.show(Activity.COMPUTING, step)

    def update_begins(self) -> None:
        """Make the optimizer step wait for the snapshot copy, whose tensors it changes."""
        assert self._snapshots is not None
        self._watch.show(Activity.OPTIMIZER)
        with self._schedule.cost.waiting():
            self._snapshots.before_update()

    def step_logged(self, step: int, logged: Logged) -> None:
        """Queue a step's metrics, to be reported once a failure can no longer undo the step."""
        self._interruption.check()
        self._check.check_samples(step, len(logged.samples))
        self._done = step
        done = self._reports.add(step, logged, self.step_began, self._watch.own_seconds())
        self._schedule.cost.add_step(done.compute_seconds)
        self._first_iteration.add(done.compute_seconds)
        self._start_seconds = self._start_seconds or done.at - self._created_at
        are_on = self.takes_snapshots
        self._check.step_computed(
            step, self._reports.result_of, self._state, takes_snapshots=are_on
        )
        if why := self._check.why_no_snapshots:
            self.do_without_snapshots(why)
        self._reruns.step_logged(step)
        self._held_error = self._held_error or self._reruns.evidence.held_error
        rerun = self._assignment.plan.pending_rerun
        was_rerun = rerun is not None and rerun.step == step
        if was_rerun or not (are_on and self._judges_losses):
            self._raise_held_error()
        self._loggers.add_speed(done, logged.tensorboard_interval, self.votes.peak_memory)

    @contextmanager
    def evaluating(self) -> Iterator[None]:
        """Report the `with` block as an evaluation, which has its own hang timeouts."""
        self._confirm_resume()
        self._evaluation_began = self._assignment.spec.clock.now()
        with self._watch.during(Activity.VALIDATION):
            if self._may_rerun_spike:
                self._keep_from_reruns()
            yield

    def evaluated(self, losses: dict[str, Tensor]) -> None:
        """Keep the validation loss for the report of the next step."""
        seconds = self._assignment.spec.clock.now() - self._evaluation_began
        self._reports.add_evaluation(losses, seconds)

    @contextmanager
    def saving(self, step: int) -> Iterator[None]:
        """Report the `with` block as a checkpoint save, which has its own hang timeouts."""
        self._confirm_resume()
        began = self._assignment.spec.clock.now()
        with sigterm.postponed(), self._watch.during(Activity.SAVING):
            # No rank writes before all have vouched for the state (`soundness`) and seen its loss.
            self._vetoes.is_in_unknown_save = self._may_rerun_spike and not (
                self._is_own_save or self._loop.do_flags_save(step + 1)
            )
            self._exchange_metrics("sound")
            self._vetoes.is_in_unknown_save = False
            if self._snapshots is not None and self._can_read_state:
                # A checkpoint commits its step too, and would be loaded rather than a snapshot.
                self._snapshots.check_weights(step)
            if not self._is_own_save and self._saves.is_redirected():
                with self._saves.unmanaged():
                    yield
                return
            try:
                self._saves.begin(step, is_extra=self._is_own_save)
                with self._files.saving(step + 1, is_extra=self._is_own_save):
                    yield
            except BaseException:
                self._saves.abandon(step)
                raise
        seconds = self._saves.blocked_seconds[step] = self._assignment.spec.clock.now() - began
        self._reports.add_save(seconds)
        if self._has_loop_ended:
            self._secure_last_save()
            self._files.finish()

    @contextmanager
    def saving_non_persistent(self, step: int) -> Iterator[None]:
        """Watch the `with` block for the script's own files."""
        if self._may_rerun_spike:
            self._exchange_metrics("non-persistent")
        with sigterm.postponed(), self._files.saving(step + 1):
            yield

    def step_ends(self, step: int, is_last: bool) -> bool:
        """Finish a step, and return whether training must exit early.

        This carries out what the ranks agreed on in their previous vote: to commit a snapshot, save
        a checkpoint, pause or exit. If training continues, it starts the next vote, and takes an
        in-memory snapshot if one is due.
        """
        assert self._snapshots is not None
        self._watch.show(Activity.VOTE)
        self._heed_exit_signal()
        agreed = self._count_vote()
        self._observe(step, agreed)
        if EXIT in agreed and is_urgent_for_some(agreed) and self._snapshots.are_on and not is_last:
            # The vote below is unanimous, and has this step's snapshot written before the save.
            agreed -= {SAVE, PAUSE, EXIT}
        if agreed & {PAUSE, EXIT} and self._awaits_own_files(step):
            agreed -= {PAUSE, EXIT}
        if EXIT in agreed and not is_last:
            sigterm.follows_last_save.set()
        if PAUSE in agreed and not (is_last or EXIT in agreed):
            # Either may turn snapshots off, and the pause then needs a checkpoint.
            self.commit_pending()
            self._schedule.use_freed_memory()

        # Save a checkpoint, if the ranks have agreed on one or cannot stop without it.
        needs_checkpoint = not self._snapshots.are_on or self._check.doubts_snapshots
        is_due = agreed & {SAVE, EXIT} or (PAUSE in agreed and needs_checkpoint and not is_last)
        if is_due and self._saves.newest < step and self._assignment.config.checkpoint.is_on:
            self._save_extra()

        # Exit or pause. A finished save is reported even if training continues.
        if agreed & {PAUSE, EXIT}:
            self._files.loop_is_ended(step + 1)
            if step in self._saves.unfinalized or step == self._saves.newest_non_persistent:
                self._files.warn_of_missing_files(step + 1)
        if is_last or PAUSE in agreed:
            self._files.finish()
        if is_last or EXIT in agreed:
            if self._judges_losses:
                self._exchange_metrics("last step")
            # The job ends with this step, or it is redone: its final save and tests belong to it.
            self._watch.show(Activity.SAVING)
            return not is_last
        if PAUSE in agreed:
            if needs_checkpoint:
                self._secure_last_save()
            with self._watch.during(Activity.SAVING):
                self._loop.finish_saving()
        if self._saves.unfinalized and not self._loop.is_saving:
            self._finalize()
        if PAUSE in agreed:
            self._schedule.take()
            if self._check.may_repeat_last_step and not needs_checkpoint:
                self._snapshots.wait()
            else:
                self.commit_pending()
            self.leave(pauses=True)
            raise Paused

        # Training continues, with the next vote and the snapshot in the background.
        if self._schedule.is_spaced and self._assignment.rank == 0:
            self._reports.report_trained()
        if self._needs_snapshot(step):
            self._schedule.ask()
        vote = self._cast_ballot(ends_step=True)
        is_urgent = self._schedule.take_if_due(vote)
        if is_urgent and not self._snapshots.are_on:
            is_unsaved = self._saves.newest < step and self._files.allows_extra_save()
            if vote.result().flags & {SAVE, EXIT, PAUSE} and (is_unsaved or self._must_save()):
                # Only a checkpoint can keep this step, and there may be no time for another.
                return self.step_ends(step, is_last)
        elif is_urgent or self._has_unreported_save(step):
            self.commit_now()
            # That has used up the vote which says whether to pause or exit after the next step.
            vote = self._cast_ballot()
            if is_urgent and EXIT in vote.result().flags and self._save_after_sigterm(step):
                return self.step_ends(step, is_last)
        if self._check.awaits_second_step:
            self.commit_pending()
        self._is_between_steps = True
        return False

    def _save_after_sigterm(self, step: int) -> bool:
        """Let the snapshot reach the disk first, and return whether to save and exit now.

        A script's own handler may exit at once, or only ask its loop to. So it is called after the
        save, and gets one more step if all ranks have one. SIGTERM would have ended the others.
        """
        sigterm.follows_last_save.set()
        if self._saves.newest < step <= self._schedule.newest:
            self._saves.wait_for_snapshot(step)
        ballot = [SAVE if sigterm.awaits_delivery() else EXIT]
        wishes = self.votes.cast("handlers of SIGTERM", ballot).result().flags
        if SAVE not in wishes:
            return True
        if self._saves.newest < step:
            self._save_extra()
        if not self._saves.has_failed(step) and self._saves.unfinalized:
            self._finalize()
            self._saves.wait_for_reports()
        self._exchange_metrics("saved for SIGTERM")
        if EXIT in wishes:
            return True
        sigterm.deliver()
        return False

    def _heed_exit_signal(self) -> None:
        """Vote to save and exit from now on, if this rank has got Megatron's --exit-signal."""
        if exit_signal.asks_to_exit():
            generation = self._assignment.plan.generation
            self._save_request = SaveRequested(generation, self._done, "a signal", last=True)
            self._vetoes.is_ending = True

    def _awaits_own_files(self, step: int) -> bool:
        """Return True once if the rest of the loop's body may still write files for its save."""
        is_saved = step in (self._saves.newest, self._saves.newest_non_persistent)
        if self._has_awaited_files or not is_saved or self._may_save_extra():
            return False
        self._has_awaited_files = True
        return True

    # Snapshots and votes.

    def _needs_snapshot(self, step: int) -> bool:
        """Return whether the job is likely to return to this step, so that it should be stored."""
        request = self._save_request
        rerun = self._assignment.plan.pending_rerun
        return (
            # A recovery would rather load a checkpoint than an older snapshot, which takes longer.
            self._saves.newest == step
            # A recovery must not go back behind a non-persistent checkpoint.
            or self._saves.newest_non_persistent == step
            # The plan after a pause may repeat the last step to check itself.
            or self._wants_pause
            # The agents write the snapshot if the last checkpoint takes too long.
            or (request is not None and request.last)
            # A suspect step may be run once more, be skipped, or halt the job.
            or (rerun is not None and rerun.step - 1 <= step <= rerun.step)
            # Only a rerun from the same weights can convict a GPU that errs now and then.
            or self._assignment.spec.clock.now() < self._assignment.megatron.watch_until
        )

    def _has_unreported_save(self, step: int) -> bool:
        """Return whether `step` is on disk, although a recovery could go back a whole interval.

        An asynchronous save leaves its snapshot the time to be committed in the background.
        """
        is_saved = self._saves.newest_non_persistent == step and not self._loop.is_saving
        return is_saved and self._schedule.is_spaced_by_choice

    def uncommitted(self) -> list[Reading]:
        """Return the accepted steps that a recovery may still repeat."""
        kept = max(self._saves.newest, self._saves.newest_non_persistent, self._kept_evaluation)
        return [it for it in self._reports.uncommitted if it.point.step > kept]

    def commit_now(self) -> None:
        """Wait until all ranks have a snapshot of the newest step. All ranks must call this."""
        self.commit_pending()
        if self._schedule.newest < self._done:
            self._schedule.take()
            self.commit_pending()

    def commit_pending(self) -> None:
        """Wait until all ranks have completed their pending in-memory snapshots.

        All ranks must call this.
        """
        assert self._snapshots is not None
        self._count_vote()
        self._snapshots.wait()
        self._cast_ballot()
        self._count_vote()

    def _small_state(self) -> SmallState:
        state = self._state
        owes = self._owes_checkpoint or self._is_retrying or bool(self._saves.unfinalized)
        tensors = state.tensors()
        values = state.values() | self._reports.saved_curve()
        if self._saves.unsaved:
            values[UNSAVED] = sorted(self._saves.unsaved)
        if self._saves.unfinalized and not (self._owes_checkpoint or self._is_retrying):
            values[BEING_SAVED] = self._saves.unfinalized[-1]
        self._own.add_to(values, tensors)
        self._files.add_to(values)
        unreported = self._reports.unreported
        save_seconds = self._reports.save_seconds
        return SmallState(state.position, tensors, values, unreported, owes, save_seconds)

    def _proof(self) -> Future[Any] | None:
        """Return what must succeed before the agent gets the snapshot that is being taken."""
        # Without a pending vote, one has just been counted.
        if (vote := self._vote) is None or not self._judges_losses:
            return vote if self._may_stay else None
        return self._suspects.proof(lambda: readings_in(vote.result().metrics))

    def complete_snapshots(self) -> None:
        """Wait until the agents have all snapshots before a suspect step. All ranks call this."""
        assert self._snapshots is not None
        with suppress(Withheld):
            self._snapshots.wait()
        self.votes.cast("snapshots complete").result()

    def newest_reading(self) -> Reading | None:
        """Wait for the loss of the newest step that is done. All ranks must call this."""
        self._exchange_metrics("reading")
        return self._reports.newest

    def _receive_metrics(self, metrics: bytes) -> None:
        """Take in a vote's metrics. If a step in them must be abandoned, this never returns."""
        if suspect := self._suspects.to_abandon(readings_in(metrics)):
            self._finish_earlier_save()
            self._reruns.carry_out(*suspect)
        self._reports.receive(metrics)

    def _cast_ballot(self, *, ends_step: bool = False) -> Future[VoteResult]:
        flags = self._schedule.ballot(ends_step=ends_step)
        request = self._save_request
        if request is not None and request.generation == self._assignment.plan.generation:
            if request.last:
                flags.append(EXIT)
            elif self._saves.newest <= request.after:
                flags.append(SAVE)
        if self._wants_pause:
            flags.append(PAUSE)
        flags += self._files.ballot()
        if self._schedule.wants_checkpoint(self._saves.newest):
            flags.append(SAVE)
        self._votes_cast += 1
        self._vote = self.votes.cast(
            f"vote {self._votes_cast}",
            flags,
            self._reports.unsent_metrics(),
            self._reports.peak_memory,
        )
        return self._vote

    def _count_vote(self) -> frozenset[str]:
        if self._vote is None:
            return frozenset()
        flags, metrics, _ = self._vote.result()
        self._vote = None
        self._receive_metrics(metrics)
        if (committed := self._schedule.count(flags)) is not None:
            self._report(committed)
        return flags

    def _report(self, committed: int, *, is_saved: bool = False) -> None:
        reported = self._reports.report(committed, is_saved=is_saved)
        self._guests.steps_reported([done for done, _ in reported])
        for done, reading in reported:
            self._reruns.step_committed(done, reading)

    def graph_capture_begins(self) -> None:
        """Wait until the background threads have stopped using the GPU.

        A CUDA call from another thread would break the capture.
        """
        if self._snapshots is not None:
            self._snapshots.wait_for_gpu()
            self._snapshots.before_update()
        self._reports.wait_for_gpu()
        self.votes.wait_for_gpu()

    # Suspect steps.

    @property
    def takes_snapshots(self) -> bool:
        """Whether the ranks take snapshots at present."""
        return self._snapshots is not None and self._snapshots.are_on

    @property
    def _may_rerun_spike(self) -> bool:
        """Whether the running step could yet turn out to be a spike that is rerun."""
        is_in_step = self._start_seconds > 0 and not self._has_loop_ended
        return self._judges_losses and self.takes_snapshots and is_in_step and self._may_be_warm

    @property
    def _may_be_warm(self) -> bool:
        return self._done >= min(self._assignment.config.spike.window, FIRST_VALUES)

    def _objection_to(self, reading: Reading) -> RerunVerdict | None:
        return self._reruns.objection_to(reading, can_repeat=self.takes_snapshots)

    def _veto(self, reading: Reading) -> str:
        """Return this rank's reason against a rerun that the user has not asked for, or ""."""
        assert self._snapshots is not None
        if self._snapshots.problem or self._check.doubts_snapshots:
            return "the job cannot rely on its snapshots"
        if 0 < reading.point.grad_norm < math.inf and not self._may_be_warm:
            return "the gradients are finite, and the job has only just begun"
        if self._assignment.megatron.trial and not self._reports.has_committed:
            return "a rerun would revert the update that is on trial"
        start_seconds = max(self._start_seconds, self._assignment.megatron.start_seconds)
        restart_seconds = start_seconds + self._reports.uncommitted_seconds
        why = self._vetoes.why_not_now(self._loop.seconds_left, restart_seconds)
        is_repeatable = self._check.has_passed or self._reruns.may_trust_rerun(reading)
        return why or self._vetoes.why_inexact(self._state, is_repeatable)

    def _vetoed(self, reading: Reading, why: str) -> None:
        self._raise_held_error()
        if why != self._last_veto and self._assignment.rank == 0:
            say(f"WARNING: No rerun checks the GPUs, because {why}, although {reading}.")
        self._last_veto = why

    def _keep_from_reruns(self) -> None:
        """Keep a spike in this step or a later one from repeating the evaluation that begins."""
        self._exchange_metrics("evaluation")
        # Frequent evaluations must not undo the spacing of snapshots.
        if self._done >= self._kept_evaluation + LONGEST_INTERVAL:
            self._kept_evaluation = self._done
            self._schedule.ask()

    def _raise_held_error(self) -> None:
        """Raise Megatron's error for a NaN after all, since no rerun or policy deals with it."""
        if not self._assignment.config.rerun.has_policy and self._held_error:
            raise self._held_error

    def _finish_earlier_save(self) -> None:
        """Complete an asynchronous save, which the restart of the ranks would cut short."""
        with self._watch.during(Activity.SAVING):
            if self._loop.is_saving:
                self._loop.finish_saving()
            if self._saves.unfinalized:
                self._report(self._saves.unfinalized[-1], is_saved=True)
                self._saves.report_finalized()
                self._saves.wait_for_reports()

    # Checkpoints, and the end.

    def _save(self) -> None:
        """Save a checkpoint at a time that the script has not chosen."""
        self._is_own_save = True
        try:
            self._loop.save()
        finally:
            self._is_own_save = False

    def _may_save_extra(self) -> bool:
        return self._files.allows_extra_save() or self._must_save()

    def _must_save(self) -> bool:
        """Return whether Megatron's signal handler would save now. All ranks must call this."""
        request = self._save_request
        is_stopped = request is not None and request.last and request.outcome == "interrupted"
        must_save = sigterm.saves_at_stop.is_set() and (is_stopped or self._is_node_leaving)
        return SAVE in self.votes.cast("save at a stop", [SAVE] if must_save else []).result().flags

    def _save_extra(self) -> None:
        """Save and keep a checkpoint, as far as the script's own files allow that."""
        if not self._may_save_extra():
            return
        self._save()
        if self._may_save_extra():
            self._files.warn_of_missing_files(self._done + 1)
        else:
            self._saves.take_back(self._done, "the script has not saved its own files with it")

    def _save_if_owed(self) -> None:
        # An asynchronous save may have ended after the snapshot, and must not be overwritten.
        step = self._done if self._being_saved is None else self._being_saved
        is_owed = self._owes_checkpoint and not self._saves.exists(step)
        self._owes_checkpoint = False
        if is_owed or self._assignment.megatron.saves_first:
            self._save_extra()

    def loop_exits(self) -> None:
        """Secure the checkpoint with which the job exits early."""
        self._vetoes.is_ending = True
        self._secure_last_save()
        self._files.finish()

    def saver_ends(self) -> None:
        """Retry a failed save while the process that would write it still runs."""
        # At a change of the batch size, Megatron 0.21 saves and exits before the next step. This
        # call is the first sign of that exit.
        if self._is_between_steps:
            self._secure_last_save()

    def training_ended(self) -> None:
        """Secure the checkpoint of the last step."""
        # After a snapshot of the job's last step, no step has begun.
        self._loop_begins()
        self._save_if_owed()
        self.loop_exits()
        self._has_loop_ended = True

    def _secure_last_save(self) -> None:
        """Wait for a save that no later one can make up for, and retry it if it has failed."""
        if self._is_retrying or not self._saves.has_failed(self._done):
            return
        self._is_retrying = True
        if self._saves.unfinalized:
            self._finalize()
        # The agents can write this step's snapshot if the ranks give up, or are stopped.
        self.commit_now()
        self._saves.retry(self._done, self._save)
        self._is_retrying = False

    def _finalize(self) -> None:
        """Tell the controller that the pending checkpoint saves have finished.

        The steps up to the newest of these checkpoints are reported as final (committed).
        """
        newest = self._saves.unfinalized[-1]
        self._exchange_metrics(f"checkpoint {newest} after vote {self._votes_cast}")
        self._report(newest, is_saved=True)
        self._saves.report_finalized()

    def _exchange_metrics(self, name: str) -> None:
        if self._vote is not None:
            self._receive_metrics(self._vote.result().metrics)
        vote = self.votes.cast(name, metrics=self._reports.unsent_metrics())
        self._receive_metrics(vote.result().metrics)

    def report_last_save(self) -> None:
        """Report the final checkpoint, so that no later error takes the job back before it."""
        if self._done in self._saves.unfinalized and not self._loop.is_saving:
            self._count_vote()
            self._guests.dismiss(pauses=False)
            self._finalize()
            self._saves.wait_for_reports()

    def script_ended(self) -> None:
        """Wait until the script has ended normally on all ranks, and report the remaining steps."""
        assignment = self._assignment
        self._vetoes.is_ending = True
        self._watch.show(Activity.SAVING)
        self._count_vote()
        # Without --save the last step is stored nowhere, so guests must stop before it is reported.
        self._guests.dismiss(pauses=False)
        self._exchange_metrics("end")
        if self._saves.unfinalized and self._loop.is_saving:
            # The script has left an asynchronous save unfinished.
            self._saves.unfinalized.clear()
        self._report(self._done, is_saved=self._done in self._saves.unfinalized)
        if self._saves.unfinalized:
            self._finalize()
        # The first report ends all ranks, and rank 0 may still be removing older snapshots.
        self.leave()
        if assignment.reports_for_all:
            is_early = self._loop.has_exited
            self._link.send(
                ScriptEnded(
                    assignment.plan.generation, assignment.spec.member, self._done, is_early
                )
            )

    def leave(self, *, pauses: bool = False) -> None:
        """Wait at a final barrier before this rank exits or restarts. All ranks must call this."""
        self._saves.close()
        self._guests.dismiss(pauses=pauses)
        # The store ends with rank 0, which may be gone as soon as all have voted.
        with suppress(RuntimeError):
            self.votes.cast("leave").result()
