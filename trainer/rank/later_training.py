"""A rank's part in its plan once the script trains again, after its first call of `pretrain`.

Later calls run as under torchrun. To the controller they are the script's work after training, so a
recovery runs the script again, whose first call loads its last checkpoint and has nothing left to
train. Each later call then finds its own checkpoint, or does not start.
"""

from __future__ import annotations

import gc
from collections.abc import Callable
from typing import Any, Final

from everstep.elastic.checkpoint.megatron_tracker import tracked_iteration
from everstep.elastic.protocol.messages import (
    HandlesSigterm,
    RecoveryChecked,
    SaveRequested,
    ScriptEnded,
)
from everstep.elastic.protocol.recovery_checks import CheckOutcome, RecoveryKind, RecoveryVerdict
from everstep.elastic.worker.link import AgentLink, Received
from everstep.trainer.base import sigterm, unwinding
from everstep.trainer.base.assignment import RankContext
from everstep.trainer.base.refusal import MustNotTrain
from everstep.trainer.config.megatron import is_same_folder
from everstep.trainer.features.exits.feature import Exits
from everstep.trainer.features.exits.later_calls import LaterCalls
from everstep.trainer.features.hangs.watch import RankMonitor
from everstep.trainer.features.snapshots import pinned_buffers
from everstep.trainer.hooks import hooks, library

TRAINS_AGAIN: Final = "the script calls pretrain again, and everstep follows only the first call"


class LaterTraining:
    """The `later_calls.Listener` of a rank.

    `end_first` is told whether the first call has failed. It lets go of that call's state, and
    returns the report of its end.
    """

    def __init__(
        self,
        assignment: RankContext,
        link: AgentLink,
        watch: RankMonitor,
        end_first: Callable[[bool], ScriptEnded],
    ) -> None:
        self._assignment = assignment
        self._link = link
        self._watch = watch
        self._end_first = end_first
        self._first: ScriptEnded | None = None
        request = assignment.save_request
        self._must_stop = request is not None and request.last
        self._calls = LaterCalls(self)
        hooks.attach(self._calls)

    def detach_hooks(self) -> None:
        """Leave Megatron to the script, or else wait for a plan with all GPUs."""
        assignment = self._assignment
        if assignment.plan.guests or not assignment.has_all_replicas:
            # Only the hooks keep the job's batch and samples on other GPUs than the command's.
            why = f"{TRAINS_AGAIN}, so later ones need all of the command's GPUs"
            verdict = RecoveryVerdict(RecoveryKind.FEWER_REPLICAS, CheckOutcome.MISMATCH, why)
            sender = assignment.plan.generation, assignment.spec.member
            self._link.send(RecoveryChecked(*sender, (verdict,)))
            self._watch.await_end()
        hooks.detach_all()
        hooks.attach(self._calls, Exits(self._look_for_handler, lambda _: None))

    def later_call_begins(self, *, is_retry: bool) -> None:
        """Report the first call's work, and let go of its state."""
        if self._first is not None:
            return
        self.detach_hooks()
        first = self._end_first(is_retry)
        # The next model needs the memory of the first.
        library.current().forget()
        pinned_buffers.release()
        gc.collect()
        self._watch.set_after_training(True)
        self._first = first
        self._stop_if_told()

    def check_folders(self, flags: Any) -> None:
        """Keep a recovery from starting a call over, where torchrun would have ended the job."""
        assignment = self._assignment
        is_unasked = assignment.megatron.is_recovery and not assignment.spec.health.max_restarts
        may_have_run = assignment.plan.resume_step >= assignment.config.train.steps
        if assignment.rank or not (is_unasked and may_have_run and flags.save):
            return
        resumes = is_same_folder(flags.load, flags.save) and not (flags.finetune or flags.ckpt_step)
        if not resumes and (saved := tracked_iteration(flags.save)):
            problem = (
                f"A later call of pretrain would not resume from iteration {saved} in "
                f"{flags.save}, and may overwrite it. Let that call load its own folder"
            )
            unwinding.leave(MustNotTrain(problem))

    def receive(self, message: Received) -> None:
        """Handle a message from the node's agent. This runs in the connection's thread."""
        if isinstance(message, SaveRequested) and message.last:
            self._must_stop = True
            self._stop_if_told()

    def report_end(self) -> None:
        """Report that the script has ended on all ranks."""
        self._report(is_early=self._calls.has_exited or sigterm.handled.is_set())

    def _look_for_handler(self) -> None:
        if sigterm.follow_new_handler():
            self._link.send(HandlesSigterm())

    def _stop_if_told(self) -> None:
        """Do what torchrun's SIGTERM would: call the script's handler, or else end the job."""
        if self._first is None or not self._must_stop or sigterm.handled.is_set():
            return
        if sigterm.awaits_delivery():
            sigterm.deliver()
        else:
            self._report(is_early=True)

    def _report(self, *, is_early: bool) -> None:
        first = self._first
        assert first is not None
        if self._assignment.reports_for_all:
            is_early |= first.is_early
            self._link.send(ScriptEnded(first.generation, first.member, first.step, is_early))
