"""The work that everstep does between the steps of Megatron's loop: snapshots, votes and saves.

A snapshot is taken at the very end of a step, after the step's evaluation and save. If a failure
interrupts either of them, the step has no snapshot, and is redone together with both.
`snapshot_schedule` chooses the steps that get one, and commits it by the ranks' votes. The same
votes carry the orders to save a checkpoint, exit, or pause for a new plan, and `step_end` decides
what follows from them.

They also bring each step's loss, one step late. If it is a NaN, or the user's policy objects to it,
the step's snapshot is withheld, and the ranks abandon both steps. Only a save, or an evaluation in
a job with a policy, waits for the loss at once.
"""

from __future__ import annotations

import atexit
import sys
import time
from collections.abc import Iterator
from concurrent.futures import Future
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from typing import Any, NoReturn

import torch
from torch import Tensor

from everstep.elastic.config.operating import adopt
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
from everstep.elastic.protocol.updates import SettingsChanged
from everstep.elastic.run_files.script_output import TRAINS, mark_of
from everstep.elastic.worker.link import AgentLink, Received
from everstep.health.heartbeat import Activity
from everstep.trainer.adapter import features
from everstep.trainer.adapter.bridge_loop.loop import BridgeLoop
from everstep.trainer.adapter.bridge_loop.mimo_loop import MimoLoop
from everstep.trainer.base import sigterm
from everstep.trainer.base.assignment import RankContext
from everstep.trainer.base.errors import Paused
from everstep.trainer.base.exit_signal import exit_signal
from everstep.trainer.features.checkpoints.checkpointing.finished_data import FinishedData
from everstep.trainer.features.checkpoints.checkpointing.loads import read_in_full
from everstep.trainer.features.checkpoints.load_record import own_classes
from everstep.trainer.features.checkpoints.loading import (
    check_load,
    chosen_iteration,
    move_skipped,
    prepare_load,
)
from everstep.trainer.features.checkpoints.save_schedule import SaveSchedule
from everstep.trainer.features.checkpoints.save_watch import SaveWatch
from everstep.trainer.features.checkpoints.saves import RankSaver
from everstep.trainer.features.hangs.watch import RankMonitor
from everstep.trainer.features.in_place import switches
from everstep.trainer.features.in_place.communicators import keeper
from everstep.trainer.features.metrics.loggers import Loggers, attempt_of
from everstep.trainer.features.metrics.logging_hooks.writers import LoggerHooks
from everstep.trainer.features.metrics.run_follower import RunFollower
from everstep.trainer.features.numerics.coverage import Coverage
from everstep.trainer.features.numerics.gate import RerunGate, Withheld
from everstep.trainer.features.numerics.judging.loss_curve import Reading
from everstep.trainer.features.numerics.products.products import Products
from everstep.trainer.features.numerics.proofs import Proofs
from everstep.trainer.features.numerics.recomputation.feature import Recomputations
from everstep.trainer.features.numerics.replay.taped_steps import TapedSteps
from everstep.trainer.features.numerics.replays import Replays
from everstep.trainer.features.numerics.reruns import Reruns
from everstep.trainer.features.numerics.sums.flips import Flips
from everstep.trainer.features.reduced_tp.guest_exchange import GuestCheck
from everstep.trainer.features.snapshots.added_state import audit
from everstep.trainer.features.snapshots.fsdp.shards import is_megatron_fsdp
from everstep.trainer.features.snapshots.own_state import OwnState
from everstep.trainer.features.snapshots.replica_states import ReplicaStates
from everstep.trainer.features.snapshots.resume import Resume
from everstep.trainer.features.snapshots.snapshot_schedule import SnapshotSchedule
from everstep.trainer.features.snapshots.snapshots import SmallState, Snapshots
from everstep.trainer.features.snapshots.training_state.loop_start import LoopStart
from everstep.trainer.features.snapshots.training_state.random_states import RepeatedCapture
from everstep.trainer.features.snapshots.training_state.state import TrainingState
from everstep.trainer.features.steps.loop import Logged, MegatronLoop
from everstep.trainer.features.steps.step_reports import StepReports
from everstep.trainer.features.warm_up.payoff import FirstIterationTimer
from everstep.trainer.hooks import corrections, hooks, library
from everstep.trainer.rank.peaks import Peaks
from everstep.trainer.rank.recovery_check import RecoveryCheck
from everstep.trainer.votes.agreed_settings import AgreedSettings
from everstep.trainer.votes.step_end import (
    EXIT,
    ORDERS,
    PAUSE,
    SAVE,
    Facts,
    StepEnd,
    Then,
    decide_step_end,
)
from everstep.trainer.votes.votes import VoteResult, Votes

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
    3. `step_ends` counts the previous vote and does what `decide_step_end` says. If training
       continues, it casts the next ballot, and only then takes a snapshot that is due, because that
       may have to await the vote.
    4. `loop_exits` or `training_ended` secures the last checkpoint, and `script_ended` reports the
       remaining steps. A pause raises `Paused` instead, and a failure may end any of these calls.

    Invariants:

    - All ranks cast the same votes in the same order. A request reaches them at different times,
      so `receive` only notes it, and a vote decides when they all save, pause or exit.
    - `_vote` is counted before `_cast_ballot` replaces it, or a commit or an order would be lost.
    - The optimizer changes no tensor that a snapshot is still copying (`update_begins`).
    - An aborted collective leaves garbage without an error (`soundness`), so a vote comes before
      every `saving` block and every `report` of a committed step.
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
        proofs: Proofs,
        resources: ExitStack,
    ) -> None:
        self._assignment = assignment
        self._link = link
        self._watch = watch
        self._guests = guests
        self._proofs = proofs
        self._products = Products(proofs)
        resources.callback(self._products.close)
        hooks.attach(self._products)
        self._interruption = watch.interruption
        self._may_stay = assignment.config.megatron.may_stay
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
        # The script may use its loggers after `hand_over`, which releases all that follows.
        self._resources = resources = resources.enter_context(ExitStack())
        # Megatron measures --exit-duration-in-mins by the wall clock.
        spec = assignment.spec
        job_started = time.time() - (spec.clock.now() - spec.started_at)  # noqa: TID251
        of_bridge = MimoLoop if assignment.config.megatron.modules else BridgeLoop
        loop = of_bridge if assignment.config.megatron.bridge else MegatronLoop
        self._loop: BridgeLoop | MegatronLoop = loop(self, job_started)
        self._reports = StepReports(assignment, link)
        resources.callback(self._reports.close)
        self._peaks = Peaks(link, may_stay=self._may_stay)
        self._state: TrainingState
        self._snapshots: Snapshots | None = None
        self.votes = votes
        self._vote: Future[VoteResult] | None = None
        """The vote that `_cast_ballot` has begun, until it is counted."""
        self.votes_cast = 0
        self.step_began = 0.0
        self._evaluation_began = 0.0
        self.done = assignment.plan.resume_step - 1
        """The newest step that was loaded, logged or skipped. It may not be committed yet."""
        self._schedule = SnapshotSchedule(
            assignment, link, watch, votes, lambda: self.done, self._small_state, self._proof
        )
        self._wants_pause = False
        """Whether the agent has asked for a pause. The link's thread sets this."""
        self._saver = RankSaver(assignment, link, watch, votes, chosen_iteration(assignment))
        resources.callback(self._saver.close)
        self._saver.spike_since = lambda: self._reports.spike_since
        self._saver.doubtful_since = lambda: proofs.doubtful_since
        self.has_loop_ended = False
        self._is_between_steps = False
        self._can_read_state = True
        self._is_loading = False
        self._has_begun = self._has_updated = False
        self._own = OwnState(self.do_without_snapshots)
        resources.callback(self._own.close)
        self._next_audit = 0
        self._files = SaveWatch(assignment, watch, votes, self._files_observed)
        resources.callback(self._files.close)
        self._saver.on_cut_short = self._files.save_cut_short
        self._saves = SaveSchedule(
            assignment, watch, self._loop, self._saver, self._files, self._reports, self
        )
        self._resume: Resume | None = None
        """The recovery from a snapshot, until its first step begins."""
        if assignment.megatron.restore is not None:
            self._resume = Resume(assignment, votes, self._own, self._interruption)
            resources.callback(self._resume.close)
        self._check = RecoveryCheck(assignment, link, watch, votes)
        self._replica_states = ReplicaStates(assignment, votes, self._own)
        can_save = assignment.config.checkpoint.is_on
        self._flips = Flips(
            assignment, link, self._interruption, votes, lambda: can_save or self.takes_snapshots
        )
        hooks.attach(self._loop)
        prepare_load(assignment, self._load_early, votes)
        self._reruns = Reruns(assignment, link, watch, self, guests.rerun_results)
        # Guests take part in the reduction of gradients, and cannot replay it.
        if assignment.config.rerun.enabled and not assignment.plan.guests:
            replays = Replays(
                assignment, watch, votes, self._products, self._reruns, lambda: self._reports.newest
            )
            hooks.attach(TapedSteps(replays, self._reruns.evidence.local))
        hooks.attach(Coverage(assignment, link, votes, proofs))
        self._settings = AgreedSettings(assignment.megatron.operating)
        self._gate = RerunGate(assignment, self._reruns, self)
        self._first_iteration = FirstIterationTimer(assignment)
        # The ranks look for a sign of trouble themselves, before the first snapshot.
        why = assignment.config.megatron.never_snapshots or self._check.why_no_snapshots
        self._schedule.rule_out(why, reports=assignment.rank == 0)

    def receive(self, message: Received) -> None:
        """Handle a message from the node's agent. This runs in the connection's thread."""
        if isinstance(message, SnapshotRequested):
            self._schedule.receive(message)
        elif isinstance(message, SettingsChanged):
            self._settings.receive(message)
        elif isinstance(message, Quiesce):
            self._wants_pause = True
        # This comes last, because it may wake the main thread from `_heed_exit_signal`.
        self._saves.receive(message)

    @property
    def takes_snapshots(self) -> bool:
        """Whether the ranks take snapshots at present."""
        return self._snapshots is not None and self._snapshots.are_on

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
            self._saves.take_over(self._resume.values, was_unfinished=index.owes_checkpoint)
            if index.owes_checkpoint:
                hooks.attach(FinishedData())
        check_load(assignment, state.iteration)
        self._files.state_loaded(state.iteration, self._resume.values if self._resume else {})
        self.done = state.iteration - 1
        self._guests.state_loaded(state)
        if self._can_read_state:
            self._flips.watch(state.optimizer.updated_tensors)
        hooks.attach(Recomputations(state.model, self._proofs))
        self._link.send(self._assignment.phase_done(RecoveryPhase.RESHARD))

    def training_begins(self) -> None:
        """Set up the in-memory snapshots of the training state before the first step.

        A recovery takes no snapshot of the state that it has loaded. The agents keep the loaded one
        until the ranks have committed a later step.
        """
        assignment = self._assignment
        self._confirm_resume()
        self._state.optimizer.find_again()
        # Rank 0 has only the first pipeline stage.
        classes = self.votes.cast("classes", own_classes(self._state.model)).result().flags
        move_skipped(
            assignment,
            self.done + 1,
            read_in_full(),
            saved_in_setup=self._loop.saved,
            classes=sorted(classes),
        )
        self._saver.training_begins()
        self._snapshots = self._schedule.start(
            self._state.optimizer, self._loggers, self._resources
        )
        hooks.attach(LoopStart(self._loop_begins), audit.SavedEntries(self.do_without_snapshots))
        if self._resume is not None:
            self._state.load_random_states()
            hooks.attach(RepeatedCapture())
            if assignment.megatron.commits_on_load:
                self.exchange_metrics("loaded")
                self.report(self.done)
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
        # Megatron ignores the random state in a checkpoint of another number of ranks.
        is_shared = self._resume is not None and not self._resume.has_unlike_generators
        if self._resume is not None:
            self._resume.finish()
            self._resume = None
        elif self._state.iteration and self._assignment.rank == 0:
            audit.warn_of_unsaved_state(self._state.iteration)
        self._check.training_begins(has_shared_generators=is_shared)

    def _audit(self) -> None:
        """Look for state beyond stock Megatron's, much of which exists only after a step."""
        self._own.find(self._state.additions())
        why = self._state.why_incomplete()
        if not (why or self._assignment.config.megatron.stateless_saves):
            flags = library.current().arguments()
            expected = audit.why_files_are_expected(flags, self._loop.callbacks)
            why = expected and audit.why_not_by_script(flags, self._loop.callbacks)
            why = why or audit.why_not_by_arguments(flags)
            self._files.suspicion = "" if why else expected
            if not why:
                self._files.unknown_code = audit.unknown_saving_code(flags, self._loop.callbacks)
        if why:
            self.do_without_snapshots(why)
        # Other state appears after a warm-up, or after the overflows of float16.
        self._next_audit = self.done + max(
            AUDIT_STEPS, self.done - self._assignment.plan.resume_step
        )

    def _observe(self, step: int, agreed: frozenset[str]) -> None:
        """Look at the script's code, loaders and files, before `step` gets a snapshot."""
        assert self._snapshots is not None
        if self._snapshots.are_on or self._schedule.is_suspended:
            if step >= self._next_audit or self._saver.newest == step:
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
            self._link.send(OwnFilesObserved(*sender, self.done, files))
        if files.why_no_snapshots:
            self._schedule.suspend()

    def _check_megatron(self) -> None:
        """Do without snapshots if this node's Megatron lacks what they need."""
        has_fsdp = any(map(is_megatron_fsdp, self._state.model))
        why = features.why_no_snapshots(library.current().arguments(), has_fsdp=has_fsdp)
        if why and self._assignment.megatron.restore is not None:
            raise RuntimeError(f"The snapshot cannot be loaded, because {why}. {features.REMEDY}.")
        why = why or self._assignment.megatron.banned_features.get(Subject.SNAPSHOTS, "")
        self._can_read_state = not why
        self._schedule.rule_out(why)

    # A step.

    def _before_step(self) -> None:
        """Before this plan's first step, save any checkpoint that is due."""
        self._loop_begins()
        self._saves.save_if_owed()
        if self._assignment.megatron.saves_first:
            self.loop_exits()
            self._loop.finish_saving()
            raise SystemExit

    def step_skipped(self, step: int) -> None:
        """Count a skipped step as done. It has no snapshot and no report."""
        self._interruption.check()
        self._before_step()
        self.done = step

    def step_begins(self, step: int) -> None:
        """Start a step."""
        self._is_between_steps = False
        self._before_step()
        self._peaks.before_step(library.current().step_size())
        self._files.step_begins(step + 1)
        self._watch.profile(step)
        self.step_began = self._assignment.spec.clock.now()
        self._guests.step_begins(step)
        self._watch.show(Activity.COMPUTING, step)

    def update_begins(self) -> None:
        """Make the optimizer step wait for the snapshot copy, whose tensors it changes."""
        assert self._snapshots is not None
        self._watch.show(Activity.OPTIMIZER)
        switches.note()
        with self._schedule.cost.waiting():
            self._snapshots.before_update()
        self._look_for_flips()

    def await_snapshot_copy(self) -> None:
        """Make later kernels wait until the newest snapshot has been copied to host memory."""
        if self._snapshots is not None:
            self._snapshots.before_update()

    def _look_for_flips(self) -> None:
        """Check the optimizer's state, and with it the newest snapshot, before the next vote."""
        if self._snapshots is not None:
            self._snapshots.before_update()
            self._flips.check(self.done, self._schedule.newest_copied)

    def step_logged(self, step: int, logged: Logged) -> None:
        """Queue a step's metrics, to be reported once a failure can no longer undo the step."""
        self._interruption.check()
        self._check.check_samples(step, len(logged.samples))
        self._replica_states.step_computed(self._state.position)
        self.done = step
        done = self._reports.add(step, logged, self.step_began, self._watch.own_seconds())
        # The optimizer allocates its state in the first update, which overflows may postpone.
        if not logged.is_skipped:
            self._has_updated = True
            self._peaks.after_update(self._reports.peak_memory)
        self._schedule.cost.add_step(done.compute_seconds)
        self._first_iteration.add(done.compute_seconds)
        self._check.step_computed(
            step, self._reports.result_of, self._state, takes_snapshots=self.takes_snapshots
        )
        if why := self._check.why_no_snapshots:
            self.do_without_snapshots(why)
        self._gate.step_logged(step, logged.grad_norm)
        self._loggers.add_speed(done, logged.tensorboard_interval, self.votes.peak_memory)

    @contextmanager
    def evaluating(self) -> Iterator[None]:
        """Report the `with` block as an evaluation, which has its own hang timeouts."""
        self._confirm_resume()
        self._peaks.before("an evaluation")
        self._evaluation_began = self._assignment.spec.clock.now()
        with self._watch.during(Activity.VALIDATION):
            self._gate.before_evaluation()
            yield

    def evaluated(self, losses: dict[str, Tensor]) -> None:
        """Keep the validation loss for the report of the next step."""
        seconds = self._assignment.spec.clock.now() - self._evaluation_began
        self._reports.add_evaluation(losses, seconds)

    @contextmanager
    def saving(self, step: int) -> Iterator[None]:
        """Treat the `with` block as a checkpoint save."""
        self._confirm_resume()
        self._peaks.before("a save")
        self._look_for_flips()
        with self._saves.saving(step), self._flips.saving(step):
            yield

    @property
    def awaits_first_update(self) -> bool:
        """Whether this rank's optimizer has yet to create its state."""
        # An optimizer may stay without state, as on a rank whose shards are empty.
        return not self._has_updated and self._state.awaits_first_update

    def vouch_for_save(self, step: int) -> None:
        """Wait until all ranks have vouched for the state (`soundness`) and seen its loss."""
        self.exchange_metrics("sound")
        # The save's retention must spare the checkpoint before a wrong product of this very step.
        self._products.wait_for_proofs()
        self._proofs.share_doubts(lambda own: self.votes.cast("doubts", own).result().flags)
        if self._snapshots is not None and self._can_read_state:
            # A checkpoint commits its step too, and would be loaded rather than a snapshot.
            self._snapshots.check_weights(step)

    @contextmanager
    def saving_non_persistent(self, step: int) -> Iterator[None]:
        """Watch the `with` block for the script's own files."""
        self._peaks.before("a non-persistent save")
        self._gate.before_non_persistent_save()
        self._look_for_flips()
        self._flips.wait()
        with sigterm.postponed(), self._files.saving(step + 1), self._flips.saving(step):
            yield

    # The end of a step.

    def step_ends(self, step: int, is_last: bool) -> bool:
        """Obey the previous vote, and return whether training must exit early.

        If training continues, this starts the next vote and any snapshot. After an urgent request,
        that vote's orders may not be able to wait for another step, and get a second round.
        """
        has_vote_to_obey = True
        while has_vote_to_obey:
            end = self._decide(step, is_last)
            if end.then is Then.EXIT:
                sigterm.follows_last_save.set()
            self._saves.step_ends(step, end)
            if end.then is Then.PAUSE:
                self._pause(end)
            if end.then in (Then.EXIT, Then.FINISH):
                if self._assignment.config.rerun.judges_losses:
                    self.exchange_metrics("last step")
                self._watch.show(Activity.SAVING)
                return end.then is Then.EXIT
            self._saves.finalize_if_written()
            has_vote_to_obey = self._vote_and_take_snapshot(step)
        if self._check.awaits_second_step:
            self.commit_pending()
        self._schedule.take_local_copy()
        self._is_between_steps = True
        return False

    def _decide(self, step: int, is_last: bool) -> StepEnd:
        """Count the pending vote, gather the other facts, and return what follows from them.

        Before a pause, this commits the pending snapshot, because the pause depends on how it ends.
        """
        self._watch.show(Activity.VOTE)
        self._heed_exit_signal()
        agreed = self._count_vote()
        self._observe(step, agreed)
        wants_snapshots = self.takes_snapshots or self._saves.postpones_early_save
        if wants_snapshots and self._schedule.has_begun and not is_last:
            self._saves.save_early_if_wanted(step)
        facts = Facts(
            agreed=agreed,
            is_last=is_last,
            can_save=self._assignment.config.checkpoint.is_on,
            has_begun_save=self._saver.newest >= step,
            takes_snapshots=self.takes_snapshots,
            doubts_snapshots=self._check.doubts_snapshots,
            may_repeat_step=self._check.may_repeat_last_step,
        )
        end = decide_step_end(facts)
        if not end.told_to_stop:
            return end
        # Two facts take votes to settle, and matter only to ranks that are about to stop.
        if self._saves.awaits_own_files(step):
            facts = facts._replace(awaits_own_files=True)
        elif end.then is Then.PAUSE:
            # Either may turn snapshots off, and the pause then needs a checkpoint.
            self.commit_pending()
            self._schedule.use_freed_memory()
        return decide_step_end(facts._replace(takes_snapshots=self.takes_snapshots))

    def _pause(self, end: StepEnd) -> NoReturn:
        """Leave the newest step to the next plan, and then leave the script."""
        assert self._snapshots is not None
        if end.secures_save:
            self._saves.secure_last()
        with self._watch.during(Activity.SAVING):
            self._loop.finish_saving()
        self._saves.finalize_if_written()
        self._schedule.take()
        if end.commits_snapshot:
            self.commit_pending()
        else:
            self._snapshots.wait()
            self._look_for_flips()
        self.leave(pauses=True)
        raise Paused

    def _vote_and_take_snapshot(self, step: int) -> bool:
        """Start both in the background, and return whether the vote must be obeyed at once."""
        if self._schedule.is_spaced and self._assignment.rank == 0:
            self._reports.report_trained()
        # The plan after a pause may repeat the last step to check itself.
        if self._wants_pause or self._saves.needs_snapshot(step) or self._gate.needs_snapshot(step):
            self._schedule.ask()
        vote = self._cast_ballot(ends_step=True)
        is_urgent = self._schedule.take_if_due(vote)
        if is_urgent and not self.takes_snapshots:
            # Only a checkpoint can keep this step, and there may be no time for another.
            has_orders = bool(vote.result().flags & ORDERS)
            return self._saves.must_obey_at_once(step, has_orders=has_orders)
        if is_urgent or self._has_unreported_save(step):
            self.commit_now()
            # That has used up the vote which says whether to pause or exit after the next step.
            vote = self._cast_ballot()
        if is_urgent and EXIT in vote.result().flags:
            return self._saves.save_after_sigterm(step, has_snapshot=self._schedule.newest >= step)
        return False

    def _heed_exit_signal(self) -> None:
        """Vote to save and exit from now on, if this rank has got Megatron's --exit-signal."""
        if exit_signal.asks_to_exit():
            generation = self._assignment.plan.generation
            self._saves.request = SaveRequested(generation, self.done, "a signal", last=True)

    def _has_unreported_save(self, step: int) -> bool:
        """Return whether `step` is on disk, although a recovery could go back a whole interval.

        An asynchronous save leaves its snapshot the time to be committed in the background.
        """
        is_saved = self._saver.newest_non_persistent == step and not self._loop.is_saving
        return is_saved and self._schedule.is_spaced_by_choice

    # Snapshots and votes.

    def commit_now(self) -> None:
        """Wait until all ranks have a snapshot of the newest step. All ranks must call this."""
        self.commit_pending()
        if self._schedule.newest < self.done:
            self._schedule.take()
            self.commit_pending()

    def commit_pending(self) -> None:
        """Wait until all ranks have completed their pending in-memory snapshots.

        All ranks must call this.
        """
        assert self._snapshots is not None
        self._count_vote()
        self._snapshots.wait()
        self._look_for_flips()
        self._cast_ballot()
        self._count_vote()

    def _small_state(self) -> SmallState:
        state = self._state
        owes = self._saves.is_unfinished
        state.optimizer.find_edits()
        tensors = state.tensors()
        values = state.values() | self._reports.saved_curve()
        self._saves.add_to(values)
        self._own.add_to(values, tensors)
        self._files.add_to(values)
        unreported = self._reports.unreported
        save_seconds = self._reports.save_seconds
        return SmallState(state.position, tensors, values, unreported, owes, save_seconds)

    def _proof(self) -> Future[Any] | None:
        """Return what must succeed before the agent gets the snapshot that is being taken."""
        # Without a pending vote, one has just been counted.
        if (vote := self._vote) is None or not self._assignment.config.rerun.judges_losses:
            return vote if self._may_stay else None
        return self._gate.proof(vote)

    def complete_snapshots(self) -> None:
        """Wait until the agents have all snapshots before a suspect step. All ranks call this."""
        assert self._snapshots is not None
        with suppress(Withheld):
            self._snapshots.wait()
        self._look_for_flips()
        self.votes.cast("snapshots complete").result()

    def newest_reading(self) -> Reading | None:
        """Wait for the loss of the newest step that is done. All ranks must call this."""
        self.exchange_metrics("reading")
        return self._reports.newest

    def exchange_metrics(self, name: str) -> None:
        """Wait for the losses of all steps that are done. All ranks must call this."""
        if self._vote is not None:
            self._receive_metrics(self._vote.result().metrics)
        vote = self.votes.cast(name, metrics=self._reports.unsent_metrics())
        self._receive_metrics(vote.result().metrics)

    def _receive_metrics(self, metrics: bytes) -> None:
        """Take in a vote's metrics. If a step in them must be abandoned, this never returns."""
        if suspect := self._gate.to_abandon(metrics):
            self._saves.finish_before_rerun()
            self._reruns.carry_out(*suspect)
        self._reports.receive(metrics)

    def _cast_ballot(self, *, ends_step: bool = False) -> Future[VoteResult]:
        flags = self._schedule.ballot(ends_step=ends_step)
        flags += self._saves.ballot()
        if self._wants_pause:
            flags.append(PAUSE)
        flags += self._files.ballot()
        flags += self._settings.ballot()
        if self._schedule.wants_checkpoint(self._saver.newest):
            flags.append(SAVE)
        self.votes_cast += 1
        self._vote = self.votes.cast(
            f"vote {self.votes_cast}",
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
            self.report(committed)
        if changed := self._settings.count(flags):
            self._adopt(changed)
        return flags

    def _adopt(self, changed: SettingsChanged) -> None:
        # The votes' thread may still be judging the last step, and must do so by the old policy.
        self.votes.then(lambda: None).result()
        config = self._assignment.config
        sections = "checkpoint", "rerun", "spike", "megatron"
        adopt(changed.values, **{name: getattr(config, name) for name in sections})
        self._reports.follow_settings()

    def report(self, committed: int, *, is_saved: bool = False) -> None:
        """Report the steps up to `committed` as final."""
        reported = self._reports.report(committed, is_saved=is_saved)
        self._guests.steps_reported([done for done, _ in reported])
        for done, reading in reported:
            self._reruns.step_committed(done, reading)

    def graph_capture_begins(self) -> None:
        """Wait until the background threads have stopped using the GPU.

        A CUDA call from another thread would break the capture.
        """
        self._peaks.before("a graph's capture")
        if self._snapshots is not None:
            self._snapshots.wait_for_gpu()
            self._snapshots.before_update()
        self._reports.wait_for_gpu()
        self._flips.wait()
        self.votes.wait_for_gpu()

    # The end of the loop.

    def loop_exits(self) -> None:
        """Secure the checkpoint with which the job exits early."""
        self._saves.secure_last()
        self._files.finish()

    def saver_ends(self) -> None:
        """Retry a failed save while the process that would write it still runs."""
        # At a change of the batch size, Megatron 0.21 saves and exits before the next step. This
        # call is the first sign of that exit.
        if self._is_between_steps:
            self._saves.secure_last()

    def training_ended(self) -> None:
        """Secure the checkpoint of the last step."""
        # After a snapshot of the job's last step, no step has begun.
        self._loop_begins()
        self._saves.save_if_owed()
        self.loop_exits()
        self._peaks.before("the rest of the script")
        self.has_loop_ended = True

    def report_last_save(self) -> None:
        """Report the final checkpoint, so that no later error takes the job back before it."""
        if self.done in self._saver.unfinalized and not self._loop.is_saving:
            self._count_vote()
            self._guests.dismiss(pauses=False)
            self._saves.finalize()
            self._saver.wait_for_reports()

    def script_ended(self) -> None:
        """Wait until the script has ended normally on all ranks, and report the remaining steps."""
        self._report_remaining()
        # The first report ends all ranks, and rank 0 may still be removing older snapshots.
        self.leave()
        if self._assignment.reports_for_all:
            self._link.send(self._end())

    def hand_over(self, why: str, *, has_failed: bool) -> ScriptEnded:
        """Stop following a script that continues, and report what it has trained."""
        if not has_failed:
            # After an error, the ranks may be at different votes.
            self._report_remaining()
        if self._snapshots is None:
            # The first call has not trained, and the controller still waits for the start's end.
            for phase in RecoveryPhase:
                self._link.send(self._assignment.phase_done(phase))
        self.do_without_snapshots(why)
        self._resources.close()
        return self._end()

    def _end(self) -> ScriptEnded:
        sender = self._assignment.plan.generation, self._assignment.spec.member
        return ScriptEnded(*sender, self.done, self._loop.has_exited)

    def _report_remaining(self) -> None:
        self._watch.show(Activity.SAVING)
        self._count_vote()
        # Without --save the last step is stored nowhere, so guests must stop before it is reported.
        self._guests.dismiss(pauses=False)
        self.exchange_metrics("end")
        self._saves.script_ended()

    def leave(self, *, pauses: bool = False) -> None:
        """Wait at a final barrier before this rank exits or restarts. All ranks must call this."""
        self._saver.close()
        self._guests.dismiss(pauses=pauses)
        # The store ends with rank 0, which may be gone as soon as all have voted.
        with suppress(RuntimeError):
            self.votes.cast("leave").result()
