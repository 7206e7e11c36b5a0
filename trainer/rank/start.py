"""A rank's way from the load of its state to the first step of its plan."""

from __future__ import annotations

import sys
from contextlib import ExitStack

import torch

from everstep.elastic.protocol.bans import Subject
from everstep.elastic.protocol.messages import (
    RecoveryPhase,
)
from everstep.elastic.run_files.script_output import TRAINS, mark_of
from everstep.elastic.worker.link import AgentLink
from everstep.health.heartbeat import Activity
from everstep.trainer.adapter import features
from everstep.trainer.base.assignment import RankContext
from everstep.trainer.features.checkpoints.checkpointing.finished_data import FinishedData
from everstep.trainer.features.checkpoints.checkpointing.loads import read_in_full
from everstep.trainer.features.checkpoints.load_record import Loaded, own_classes
from everstep.trainer.features.checkpoints.loading import (
    check_load,
    move_skipped,
    prepare_load,
)
from everstep.trainer.features.hangs.watch import RankMonitor
from everstep.trainer.features.in_place.communicators import keeper
from everstep.trainer.features.metrics.loggers import Loggers
from everstep.trainer.features.reduced_tp.guest_exchange import GuestCheck
from everstep.trainer.features.snapshots.added_state import audit
from everstep.trainer.features.snapshots.fsdp.shards import is_megatron_fsdp
from everstep.trainer.features.snapshots.resume import Resume
from everstep.trainer.features.snapshots.training_state.loop_start import LoopStart
from everstep.trainer.features.snapshots.training_state.random_states import RepeatedCapture
from everstep.trainer.features.snapshots.training_state.state import TrainingState
from everstep.trainer.features.steps.loop import TrainingLoop
from everstep.trainer.hooks import corrections, hooks, library
from everstep.trainer.rank.committer import Committer
from everstep.trainer.rank.recovery_check import RecoveryCheck


class Start:
    """Loads what the plan names, and tells the controller how far the rank has come.

    Create it before the script runs. All ranks then call `load`, `training_begins` and `finish`,
    which confirms the loaded state once more, after all of the script's own setup.
    """

    def __init__(
        self,
        assignment: RankContext,
        link: AgentLink,
        watch: RankMonitor,
        guests: GuestCheck,
        loop: TrainingLoop,
        committer: Committer,
        check: RecoveryCheck,
        resources: ExitStack,
    ) -> None:
        self._assignment = assignment
        self._link = link
        self._watch = watch
        self._guests = guests
        self._loop = loop
        self._committer = committer
        self._check = check
        self._resources = resources
        self._is_loading = self._is_finished = False
        self._resume: Resume | None = None
        """The recovery from a snapshot, until its first step begins."""
        if assignment.megatron.restore is not None:
            own = committer.audit.own
            self._resume = Resume(assignment, committer.votes, own, watch.interruption)
            resources.callback(self._resume.close)
        prepare_load(assignment, self._load_early, committer.votes)

    def _load_early(self, state: TrainingState) -> None:
        assert self._resume is not None
        self._begin_loading(state)
        self._resume.load_early(state)

    def _begin_loading(self, state: TrainingState) -> None:
        self._committer.state = state
        if not self._is_loading:
            self._is_loading = True
            why_hooks = corrections.why_needed(self._assignment.plan.resume_step)
            self._link.send(self._assignment.phase_done(RecoveryPhase.REBUILD, why_hooks))
            self._watch.show(Activity.RESHARD)
            self._check_megatron(state)

    def _check_megatron(self, state: TrainingState) -> None:
        """Do without snapshots if this node's Megatron lacks what they need."""
        has_fsdp = any(map(is_megatron_fsdp, state.model))
        why = features.why_no_snapshots(library.current().arguments(), has_fsdp=has_fsdp)
        if why and self._assignment.megatron.restore is not None:
            raise RuntimeError(f"The snapshot cannot be loaded, because {why}. {features.REMEDY}.")
        why = why or self._assignment.megatron.banned_features.get(Subject.SNAPSHOTS, "")
        self._committer.can_read_state = not why
        self._committer.schedule.rule_out(why)

    def load(self, state: TrainingState) -> None:
        """Load the plan's snapshot into the finished model, or check what Megatron has loaded."""
        assignment = self._assignment
        committer = self._committer
        resume = self._resume
        self._begin_loading(state)
        # Megatron 0.14 and 0.15 fill DDP's buffers on a stream for which nothing waits.
        torch.cuda.synchronize()
        if resume is None:
            committer.reports.take_over((), {})
        else:
            index = resume.load(state)
            committer.reports.take_over(index.unreported, resume.values)
            # A snapshot on disk may be from an earlier start, whose time is not part of this step.
            if not assignment.megatron.folder:
                committer.reports.add_save(index.save_seconds)
            committer.saves.take_over(resume.values, was_unfinished=index.owes_checkpoint)
            if index.owes_checkpoint:
                hooks.attach(FinishedData())
        check_load(assignment, state.iteration)
        committer.audit.files.state_loaded(state.iteration, resume.values if resume else {})
        committer.done = state.iteration - 1
        self._guests.state_loaded(state)
        committer.numerics.state_loaded(state, can_read_optimizer=committer.can_read_state)
        self._link.send(assignment.phase_done(RecoveryPhase.RESHARD))

    def training_begins(self, loggers: Loggers) -> None:
        """Set up the snapshots, once the data loaders are built.

        A recovery takes no snapshot of the state that it has loaded. The agents keep the loaded one
        until the ranks have committed a later step.
        """
        assignment = self._assignment
        committer = self._committer
        state = committer.state
        self.confirm_state()
        state.optimizer.find_again()
        # Rank 0 has only the first pipeline stage.
        classes = committer.votes.cast("classes", own_classes(state.model)).result().flags
        loaded = Loaded(committer.done + 1, *read_in_full(), self._loop.saved, sorted(classes))
        move_skipped(assignment, loaded)
        committer.saver.training_begins()
        committer.schedule.start(state.optimizer, loggers, self._resources)
        hooks.attach(LoopStart(self.finish), audit.SavedEntries(committer.schedule.give_up))
        if self._resume is not None:
            state.load_random_states()
            hooks.attach(RepeatedCapture())
            if assignment.megatron.commits_on_load:
                committer.exchange_metrics("loaded")
                committer.report(committer.done)
        own_state = committer.audit.own.outside_optimizer()
        self._guests.training_begins(self._loop.training_callback, own_state)
        keeper.evict()
        self._watch.interruption.check()
        # A framework may have replaced `print` with its logger.
        sys.stdout.write(f"{mark_of(assignment.rank, assignment.plan.generation, TRAINS)}\n")
        self._link.send(keeper.counts())
        self._link.send(assignment.phase_done(RecoveryPhase.RESUME))

    def confirm_state(self) -> None:
        """Until the first step, make sure that the live state is still the loaded snapshot's."""
        if self._resume is not None:
            self._resume.confirm()

    def finish(self) -> None:
        """End the start, once the script has done all of its initialization."""
        if self._is_finished or self._committer.schedule.snapshots is None:
            return
        self._is_finished = True
        # Megatron ignores the random state in a checkpoint of another number of ranks.
        is_shared = self._resume is not None and not self._resume.has_unlike_generators
        if self._resume is not None:
            self._resume.finish()
            self._resume = None
        elif (iteration := self._committer.state.iteration) and self._assignment.rank == 0:
            audit.warn_of_unsaved_state(iteration)
        self._check.training_begins(has_shared_generators=is_shared)
