"""Tells each part of everstep about the events of Megatron's loop, in the order that they need.

`start` leads up to the first step. `between_steps` acts when a step ends, and `committer` has the
votes by which steps become final.

A snapshot is taken at the very end of a step, after the step's evaluation and save. If a failure
interrupts either of them, the step has no snapshot, and is redone together with both.
"""

from __future__ import annotations

import atexit
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial

from torch import Tensor

from everstep.elastic.protocol.messages import (
    RecoveryPhase,
    ScriptEnded,
)
from everstep.elastic.worker.link import AgentLink, Received
from everstep.health.heartbeat import Activity
from everstep.trainer.adapter.bridge_loop.loop import BridgeLoop
from everstep.trainer.adapter.bridge_loop.mimo_loop import MimoLoop
from everstep.trainer.base import sigterm
from everstep.trainer.base.assignment import RankContext
from everstep.trainer.features.hangs.watch import RankMonitor
from everstep.trainer.features.in_place import switches
from everstep.trainer.features.metrics.loggers import Loggers, attempt_of
from everstep.trainer.features.metrics.logging_hooks.writers import LoggerHooks
from everstep.trainer.features.metrics.run_follower import RunFollower
from everstep.trainer.features.reduced_tp.guest_exchange import GuestCheck
from everstep.trainer.features.snapshots.replica_states import ReplicaStates
from everstep.trainer.features.snapshots.training_state.state import TrainingState
from everstep.trainer.features.steps.loop import Listener, Logged, MegatronLoop, TrainingLoop
from everstep.trainer.features.warm_up.payoff import FirstIterationTimer
from everstep.trainer.hooks import hooks, library
from everstep.trainer.rank.between_steps import BetweenSteps
from everstep.trainer.rank.committer import Committer
from everstep.trainer.rank.peaks import Peaks
from everstep.trainer.rank.recovery_check import RecoveryCheck
from everstep.trainer.rank.start import Start
from everstep.trainer.votes.step_end import (
    Then,
)
from everstep.trainer.votes.votes import Votes


class StepCoordinator:
    """The `steps.loop.Listener` of each rank of a full replica, for one plan.

    Create it before the script runs, and close `resources` when the plan has ended. The calls come
    in this order:

    1. `model_built` loads the plan's snapshot, if any, and `training_begins` sets up new ones.
    2. Each step has `step_begins`, `update_begins`, `step_logged`, any `evaluating` and `saving`,
       and `step_ends`, unless Megatron itself exits there. A skipped one has only `step_skipped`.
    3. `loop_exits` or `training_ended` secures the last checkpoint, and `script_ended` reports the
       remaining steps. A pause raises `Paused` instead, and a failure may end any of these calls.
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
        self._loggers = _open_loggers(assignment, watch, resources)
        # The script may use its loggers after `hand_over`, which releases all that follows.
        self._resources = resources = resources.enter_context(ExitStack())
        self._loop = loop = _loop_for(assignment, self)
        self._committer = committer = Committer(
            assignment, link, watch, votes, guests, loop, resources
        )
        self._saves = committer.saves
        self._numerics = committer.numerics
        self._check = check = RecoveryCheck(assignment, link, watch, votes)
        self._start = Start(assignment, link, watch, guests, loop, committer, check, resources)
        self._between = BetweenSteps(assignment, watch, loop, committer, check)
        self._peaks = Peaks(link, may_stay=assignment.config.megatron.may_stay)
        self._replica_states = ReplicaStates(assignment, votes, committer.audit.own)
        self._first_iteration = FirstIterationTimer(assignment)
        self._step_began = self._evaluation_began = 0.0
        self._is_between_steps = False
        hooks.attach(loop)
        # The ranks look for a sign of trouble themselves, before the first snapshot.
        why = assignment.config.megatron.never_snapshots or check.why_no_snapshots
        committer.schedule.rule_out(why, reports=assignment.rank == 0)

    def receive(self, message: Received) -> None:
        """Handle a message from the node's agent. This runs in the connection's thread."""
        self._committer.receive(message)

    def do_without_snapshots(self, why: str) -> None:
        """Recover from checkpoints from now on, as `SnapshotSchedule.give_up` describes."""
        self._committer.schedule.give_up(why)

    # The start.

    def model_built(self, state: TrainingState) -> None:
        """Load the in-memory snapshot, if the controller chose one to resume from."""
        self._watch.time_model(state.model)
        self._start.load(state)

    def training_begins(self) -> None:
        """Set up the in-memory snapshots of the training state before the first step."""
        self._start.training_begins(self._loggers)

    # A step.

    def _before_step(self) -> None:
        """Before this plan's first step, save any checkpoint that is due."""
        self._start.finish()
        self._saves.save_if_owed()
        if self._assignment.megatron.saves_first:
            self.loop_exits()
            self._loop.finish_saving()
            raise SystemExit

    def step_skipped(self, step: int) -> None:
        """Count a skipped step as done. It has no snapshot and no report."""
        self._watch.interruption.check()
        self._before_step()
        self._committer.done = step

    def step_begins(self, step: int) -> None:
        """Start a step."""
        self._is_between_steps = False
        self._before_step()
        self._peaks.before_step(library.current().step_size())
        self._committer.audit.files.step_begins(step + 1)
        self._watch.profile(step)
        self._step_began = self._numerics.step_began = self._assignment.spec.clock.now()
        self._guests.step_begins(step)
        self._watch.show(Activity.COMPUTING, step)

    def update_begins(self) -> None:
        """Make the optimizer step wait for the snapshot copy, whose tensors it changes."""
        self._watch.show(Activity.OPTIMIZER)
        switches.note()
        with self._committer.schedule.cost.waiting():
            self.await_snapshot_copy()
        self._numerics.check_state()

    def await_snapshot_copy(self) -> None:
        """Make later kernels wait until the newest snapshot has been copied to host memory."""
        if (snapshots := self._committer.schedule.snapshots) is not None:
            snapshots.before_update()

    def step_logged(self, step: int, logged: Logged) -> None:
        """Queue a step's metrics, to be reported once a failure can no longer undo the step."""
        committer = self._committer
        reports = committer.reports
        schedule = committer.schedule
        self._watch.interruption.check()
        self._check.check_samples(step, len(logged.samples))
        self._replica_states.step_computed(committer.state.position)
        committer.done = step
        done = reports.add(step, logged, self._step_began, self._watch.own_seconds())
        # The optimizer allocates its state in the first update, which overflows may postpone.
        if not logged.is_skipped:
            committer.has_updated = True
            self._peaks.after_update(reports.peak_memory)
        schedule.cost.add_step(done.compute_seconds)
        self._first_iteration.add(done.compute_seconds)
        self._check.step_computed(
            step, reports.result_of, committer.state, takes_snapshots=schedule.is_on
        )
        if why := self._check.why_no_snapshots:
            schedule.give_up(why)
        self._numerics.step_logged(step, logged.grad_norm)
        self._loggers.add_speed(done, logged.tensorboard_interval, committer.votes.peak_memory)

    @contextmanager
    def evaluating(self) -> Iterator[None]:
        """Report the `with` block as an evaluation, which has its own hang timeouts."""
        self._start.confirm_state()
        self._peaks.before("an evaluation")
        self._evaluation_began = self._assignment.spec.clock.now()
        with self._watch.during(Activity.VALIDATION):
            self._numerics.before_evaluation()
            yield

    def evaluated(self, losses: dict[str, Tensor]) -> None:
        """Keep the validation loss for the report of the next step."""
        seconds = self._assignment.spec.clock.now() - self._evaluation_began
        self._committer.reports.add_evaluation(losses, seconds)

    @contextmanager
    def saving(self, step: int) -> Iterator[None]:
        """Treat the `with` block as a checkpoint save."""
        self._start.confirm_state()
        self._peaks.before("a save")
        self._numerics.check_state()
        with self._saves.saving(step), self._numerics.saving(step):
            yield

    @contextmanager
    def saving_non_persistent(self, step: int) -> Iterator[None]:
        """Watch the `with` block for the script's own files."""
        self._peaks.before("a non-persistent save")
        self._numerics.before_non_persistent_save()
        files = self._committer.audit.files
        with sigterm.postponed(), files.saving(step + 1), self._numerics.saving(step):
            yield

    def step_ends(self, step: int, is_last: bool) -> bool:
        """Obey the previous vote, and return whether training must exit early."""
        then = self._between.end_step(step, is_last)
        if then is Then.TRAIN:
            self._is_between_steps = True
        return then is Then.EXIT

    def graph_capture_begins(self) -> None:
        """Wait until the background threads have stopped using the GPU.

        A CUDA call from another thread would break the capture.
        """
        self._peaks.before("a graph's capture")
        self._committer.wait_for_gpu()

    # The end of the loop.

    def loop_exits(self) -> None:
        """Secure the checkpoint with which the job exits early."""
        self._saves.secure_last()
        self._committer.audit.files.finish()

    def saver_ends(self) -> None:
        """Retry a failed save while the process that would write it still runs."""
        # At a change of the batch size, Megatron 0.21 saves and exits before the next step. This
        # call is the first sign of that exit.
        if self._is_between_steps:
            self._saves.secure_last()

    def training_ended(self) -> None:
        """Secure the checkpoint of the last step."""
        # After a snapshot of the job's last step, no step has begun.
        self._start.finish()
        self._saves.save_if_owed()
        self.loop_exits()
        self._peaks.before("the rest of the script")
        self._committer.has_loop_ended = True

    def report_last_save(self) -> None:
        """Report the final checkpoint, so that no later error takes the job back before it."""
        committer = self._committer
        if committer.done in committer.saver.unfinalized and not self._loop.is_saving:
            committer.count_vote()
            self._guests.dismiss(pauses=False)
            self._saves.finalize()
            committer.saver.wait_for_reports()

    def script_ended(self) -> None:
        """Wait until the script has ended normally on all ranks, and report the remaining steps."""
        self._report_remaining()
        # The first report ends all ranks, and rank 0 may still be removing older snapshots.
        self._committer.leave()
        if self._assignment.reports_for_all:
            self._link.send(self._end())

    def hand_over(self, why: str, *, has_failed: bool) -> ScriptEnded:
        """Stop following a script that continues, and report what it has trained."""
        if not has_failed:
            # After an error, the ranks may be at different votes.
            self._report_remaining()
        if self._committer.schedule.snapshots is None:
            # The first call has not trained, and the controller still waits for the start's end.
            for phase in RecoveryPhase:
                self._link.send(self._assignment.phase_done(phase))
        self.do_without_snapshots(why)
        self._resources.close()
        return self._end()

    def _end(self) -> ScriptEnded:
        sender = self._assignment.plan.generation, self._assignment.spec.member
        return ScriptEnded(*sender, self._committer.done, self._loop.has_exited)

    def _report_remaining(self) -> None:
        self._watch.show(Activity.SAVING)
        self._committer.count_vote()
        # Without --save the last step is stored nowhere, so guests must stop before it is reported.
        self._guests.dismiss(pauses=False)
        self._committer.exchange_metrics("end")
        self._saves.script_ended()


def _open_loggers(assignment: RankContext, watch: RankMonitor, resources: ExitStack) -> Loggers:
    gpus = len(assignment.plan.placement)
    loggers = Loggers(
        assignment.logs / "loggers",
        watch.interruption if assignment.config.megatron.may_stay else None,
        partial(attempt_of, assignment),
        RunFollower(assignment.logs.parent, gpus, assignment.spec.clock.now),
    )
    resources.callback(loggers.plan_ends)
    if assignment.rank == assignment.world_size - 1:
        hooks.attach(LoggerHooks(loggers))
        atexit.register(loggers.close)
        resources.callback(atexit.unregister, loggers.close)
    return loggers


def _loop_for(assignment: RankContext, listener: Listener) -> TrainingLoop:
    # Megatron measures --exit-duration-in-mins by the wall clock.
    spec = assignment.spec
    job_started = time.time() - (spec.clock.now() - spec.started_at)  # noqa: TID251
    of_bridge = MimoLoop if assignment.config.megatron.modules else BridgeLoop
    loop = of_bridge if assignment.config.megatron.bridge else MegatronLoop
    return loop(listener, job_started)
