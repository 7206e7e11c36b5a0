"""The controller's state of a job whose command everstep can only restart. This module is pure.

The command runs untouched, so no step and no checkpoint is known. Every plan starts it again on the
same number of GPUs. The job is complete once it has exited with 0 on all of them, unless Megatron
has said that it exits early. Only time tells progress from a crash loop: a command that ran for
long is assumed to have trained.

A stopped process is a hang. Silence may be a long save, and most ranks never print, so it is one
only if all ranks are silent, and the user has said for how long they may be. That time begins
once no storage holds them up. A command that is tried because it has failed with hooks may be
silent at its start only for as long as it could with them.
"""

from __future__ import annotations

import shlex
from collections.abc import Collection, Iterator, Sequence
from itertools import pairwise

from msgspec.structs import replace

from everstep.elastic.controller.base import journal_entries
from everstep.elastic.controller.base.ending import end
from everstep.elastic.controller.base.events import Check, Effect, JobReport
from everstep.elastic.controller.base.phases import OVER
from everstep.elastic.controller.changes.draining import let_go
from everstep.elastic.controller.changes.pauses import Pauses
from everstep.elastic.controller.hangs.hung_storage import HungStorage
from everstep.elastic.controller.policy.policy import FailurePolicy
from everstep.elastic.controller.policy.restrictions import Restrictions, situation_of
from everstep.elastic.controller.recovery.replacements import Replacements
from everstep.elastic.controller.snapshots.terminations import without_nodes
from everstep.elastic.controller.state.job import Job, JobInputs
from everstep.elastic.planning.explain import few
from everstep.elastic.planning.planner import Restart, plan_restart
from everstep.elastic.planning.restore_points import RestorePoint
from everstep.elastic.planning.situation import PlannerInput
from everstep.elastic.protocol.attempts import Decision, Error, ErrorKind, Response
from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.journal.job import (
    CommandSilentEntry,
    HaltEntry,
    ResumeArgumentsEntry,
    ResumeInDoubtEntry,
    StillRunningEntry,
)
from everstep.elastic.protocol.journal.journaled import Journaled
from everstep.elastic.protocol.journal.recovery import PlanEntry, WaitingForDevicesEntry
from everstep.elastic.protocol.journal.requests import RollbackRefusedEntry
from everstep.elastic.protocol.messages import (
    CommandWatched,
    Quiesce,
    Relaunch,
    ResumeChosen,
    RollbackRequested,
    ScriptEnded,
    ScriptRaised,
    WorkerStatus,
)
from everstep.elastic.protocol.pair_tests import PairTested
from everstep.elastic.protocol.plan import NoPlan, Plan
from everstep.elastic.protocol.topology import Member
from everstep.elastic.protocol.updates import Update
from everstep.health.formatting import counted, duration

STILL_RUNNING_SECONDS = 300.0
WITHOUT_CHECKPOINT = "Megatron exited before its last iteration, without a checkpoint"


class RestartsJob(Job):
    """The controller's state of a job at the level `restarts`, built from the store."""

    def __init__(self, inputs: JobInputs, now: float) -> None:
        super().__init__(inputs, now)
        self.pauses = Pauses(self)
        """It sees no step, and so finds every gain worth a restart."""
        self._replacements = Replacements(self)
        self._short_since: float | None = None
        """The time at which the next plan began to wait for missing GPUs."""
        self._finished: dict[Member, ScriptEnded] = {}
        self.policy = FailurePolicy(self, inputs.record)
        self._restrictions = Restrictions(self)
        self.errors = self.policy.evidence
        self._hung_storage = HungStorage(self, self.policy)
        self._failure = ""
        """The first exit with an error, or the first hang, under the latest plan."""
        self._hooks_again: Relaunch | None = None
        """The last rank's request, once the command has saved in an attempt without hooks."""
        self._silent: set[Member] = set()
        self._silent_since = 0.0
        self._ran_seconds = 0.0
        self._has_run = False
        """Whether the command has ever run for so long that it must have found its files."""
        self._noted_at = now

    # How the command ends.

    def record_report(self, note: JobReport, now: float) -> list[Effect]:
        """Record how the command starts, hangs or exits on one GPU, unless it was told to stop."""
        if isinstance(note, PairTested):
            self.policy.record_test(note)
        if isinstance(note, ResumeChosen):
            return [*_resume_entries(note)]
        if isinstance(note, CommandWatched) and note.generation == self.generation:
            return self._record_signs(note, now)
        if isinstance(note, ScriptEnded) and note.generation == self.generation:
            self._finished[note.member] = note
            if note.is_early and self.ending is None:
                # Slurm signals all processes, so this may precede the request to stop.
                deadline = now + self.checkpoint_settings.grace_seconds
                self.begin_ending("interrupted", "the command exited after a signal", deadline)
        if isinstance(note, ScriptRaised) and note.relaunch is not None:
            if note.generation == self.generation:
                self._hooks_again = note.relaunch
        elif isinstance(note, ScriptRaised) and note.generation == self.generation:
            failure = f"the command failed on {note.member.device} with {note.error}"
            self._failure = self._failure or failure
            has_run = self._has_run or now >= self.planned_at + self.limits.flap_window_seconds
            return self.errors.record_exception(note, now, has_run=has_run)
        return []

    def _record_signs(self, note: CommandWatched, now: float) -> list[Effect]:
        member = note.member
        was_silent = self._is_silent
        limits = self.limits
        (self._silent.add if note.is_silent else self._silent.discard)(member)
        if note.stopped_pid is not None:
            text = (
                f"process {note.stopped_pid} on {member.device} stopped (state T) for "
                f"{duration(limits.stopped_timeout_seconds)} (health.stopped_timeout_seconds)"
            )
            self._record_hang(Error(ErrorKind.HANG, text, now, member, (member.device,)))
        elif self._is_silent and not was_silent:
            seconds = limits.silent_seconds
            self._silent_since = now - seconds
            if limits.silence_timeout_seconds is None:
                return [CommandSilentEntry(generation=note.generation, seconds=seconds)]
            self._record_silence(now)
        return []

    def _record_silence(self, now: float) -> None:
        seconds = self.limits.silence_timeout_seconds
        if seconds and self._is_silent and now >= self._hung_storage.held_at + seconds:
            text = f"all ranks silent for {duration(seconds)} (health.silence_timeout_seconds)"
            self._record_hang(Error(ErrorKind.HANG, text, now))
        elif self._hangs_at_start(now):
            silence = duration(self.limits.progress_initial_seconds)
            text = f"all ranks silent for {silence} (health.progress_initial_seconds)"
            self._record_hang(Error(ErrorKind.HANG, text, now))

    def _hangs_at_start(self, now: float) -> bool:
        if not self.shape.megatron.error_with_hooks or self.policy.record.has_run_long:
            return False
        seconds = self.limits.progress_initial_seconds
        is_long = now >= max(self._silent_since, self._hung_storage.held_at) + seconds
        return self._is_silent and is_long and self._silent_since < self.planned_at + seconds

    def _check_silence(self, now: float) -> list[Effect]:
        """Restart a command that has stayed silent after its storage came back."""
        self._record_silence(now)
        return self.complete_if_done(now) if self._failure else []

    @property
    def _is_silent(self) -> bool:
        return self._silent >= self.placed

    def _record_hang(self, error: Error) -> None:
        self.errors.add(error)
        self._failure = self._failure or f"the command hangs, with {error.text}"

    def recall(
        self, statuses: Collection[WorkerStatus], journaled: Journaled, now: float
    ) -> list[Effect]:
        """Restore when the command started and where it has exited or hangs, for a new leader."""
        starts = {
            it.generation: it.at for it in journaled.of(PlanEntry) if it.generation in self.plans
        }
        self.planned_at = starts.get(self.planned, now)
        spans = (later - start for start, later in pairwise(starts.values()))
        self._has_run = max(spans, default=0.0) >= self.limits.flap_window_seconds
        reports = (it for status in statuses for it in (status.script, status.watched) if it)
        return [effect for report in reports for effect in self.record_report(report, now)]

    def complete_if_done(self, now: float) -> list[Effect]:
        """End the job if the command has succeeded everywhere, or restart it after an error."""
        if self.is_announced or self.ending is not None:
            return self.end_if_saved(now)
        if self._failure:
            return self.stop_ranks(self._failure, now, urgent=True)
        if self._hooks_again is not None and not self._finished:
            return self.stop_ranks(self._hooks_again.reason, now, urgent=False)
        if not self._finished.keys() >= self.placed:
            return []
        saved = [it.step + 1 for it in self._finished.values() if it.is_unfinished]
        if not saved:
            return end(self.phases, "completed", "the command exited with 0 on every rank")
        if not max(saved):
            return end(self.phases, "interrupted", WITHOUT_CHECKPOINT)
        return end(self.phases, "saved", f"Megatron exited after iteration {max(saved)}")

    def quiesce(self, quiesce: Quiesce, now: float) -> JournalEntry:
        """Begin waiting for the command to stop, and note for how long it has run."""
        if not self.is_announced:
            self._ran_seconds = now - self.planned_at
            if self._hangs_at_start(now):
                self._ran_seconds = self._silent_since - self.planned_at
            elif self._is_silent:
                # Otherwise a long timeout would make a hang at the start look like progress.
                self._ran_seconds -= self.limits.silence_timeout_seconds or 0.0
            self._has_run |= self._ran_seconds >= self.limits.flap_window_seconds
        return super().quiesce(quiesce, now)

    def _judge(self, now: float) -> list[Effect]:
        """Have the policy judge the latest plan. One that ran for long starts all counts anew."""
        # A bug may show only after a slow start, or as the timeout of a collective.
        enough = self.limits.progress_initial_seconds
        if not self.placed <= self.members.alive():
            enough = min(enough, self.limits.flap_window_seconds)
        return self.policy.judge(-1, now, is_unrelated=self._ran_seconds >= enough)

    def after_event(self, now: float, *, is_tick: bool) -> list[Effect]:
        """Respond to storage that hangs, and store the failure policy's record."""
        is_hung = self.limits.silence_timeout_seconds is not None and is_tick and self._is_silent
        may_be_training = not (is_hung or self.is_announced)
        result = self._hung_storage.check(now, is_tick=is_tick, may_be_training=may_be_training)
        if is_tick and self.phases.current not in OVER:
            if now >= self.planned_at + self.limits.flap_window_seconds:
                result += self.policy.release(now, has_trained=True)
            self.policy.collect()
        return result + self.policy.store()

    # Plans.

    def situation(self) -> PlannerInput:
        """Return the planner's input, without the GPUs on which the command keeps failing."""
        return self._restrictions.applied_to(situation_of(self), self.bans.active)

    def plan_now(self, now: float) -> list[Effect]:
        """Start the command again. If that is impossible or pointless, wait or end the job."""
        if self.ending is not None:
            return end(self.phases, self.ending.outcome, self.ending.reason)
        if (
            (request := self._hooks_again)
            and self.placed <= self.members.alive()
            and not self.members.draining
        ):
            reason = f"the job is launched again, because {request.reason}"
            return end(self.phases, "interrupted", reason, relaunch=request)
        result = self.policy.test_network(now)
        if self.policy.is_testing:
            return result
        result += self._judge(now)
        decision = self.policy.decision or Decision()
        if decision.response is Response.HALT:
            self.failures.forget_first()
            return result + self.halt(decision.reason, now)
        return result if now < decision.retry_at else result + self._start_again(now)

    def _start_again(self, now: float) -> list[Effect]:
        leaving = {agent.node for agent in self.members.draining}
        situation = without_nodes(self.situation(), leaving)
        restart = Restart(RestorePoint(-1), -1, self.members.agents)
        plan = plan_restart(self.shape, situation, restart)
        why = self.shape.megatron.why_no_restart
        # A job whose nodes are all leaving is interrupted instead.
        if why and self.plans and not (leaving and isinstance(plan, NoPlan)):
            cause = self._failure or (self.announced.cause if self.announced else "")
            self.failures.forget_first()
            return self.halt(f"{cause or 'the command was stopped'}; {why}", now)
        if (waits := self._replacements.wait(situation, restart, plan, now)) is not None:
            return waits
        if isinstance(plan, NoPlan):
            return self._await_devices(len(situation.workers), now)
        self._replacements = Replacements(self)
        self._short_since = None
        self._failure = ""
        self._finished = {}
        self._hooks_again = None
        self._silent = set()
        self.policy.record_plan()
        megatron = replace(plan.megatron, update=self.updates.applied)
        return self._publish(replace(plan, reason=self._describe(plan), megatron=megatron), now)

    def _describe(self, plan: Plan) -> str:
        ranks = counted(len(plan.placement), "rank")
        if not self.plans:
            return f"the command starts on {ranks}"
        before = {member.device for member in self.placed}
        new = ", ".join(few(str(m.device) for _, m in plan.placement if m.device not in before))
        return f"the command starts again on {ranks}{new and f', now with {new}'}"

    def _await_devices(self, usable: int, now: float) -> list[Effect]:
        reason = f"the command needs {counted(self.shape.workers, 'GPU')}, but has only {usable}"
        if self.members.draining and self.shape.return_seconds is None:
            return end(self.phases, "interrupted", f"nodes are leaving: {reason}")
        seconds = self.return_seconds
        # Their successors, such as the pods of a StatefulSet, start only once they are gone.
        result = [effect for agent in self.members.draining for effect in let_go(self, agent)]
        if self._short_since is None:
            self._short_since = now
            result.append(WaitingForDevicesEntry(step=-1, reason=reason, seconds=seconds))
        if now < self._short_since + seconds:
            return result
        return result + self.halt(f"{reason}, and no more arrived within {duration(seconds)}", now)

    def plan_entry(self, plan: Plan, before: Plan | None, lost_steps: int) -> PlanEntry:
        """Return the journal entry for `plan`."""
        return journal_entries.bare_plan_entry(plan, before, lost_steps)

    def running_checks(self) -> Sequence[Check]:
        """Return the check of silence, and the one that shows `everstep status` a live job."""
        return self._check_silence, self._note_running

    def _note_running(self, now: float) -> list[Effect]:
        if now < max(self._noted_at, self.planned_at) + STILL_RUNNING_SECONDS:
            return []
        self._noted_at = now
        return [StillRunningEntry(generation=self.generation)]

    # The end. A stop that is not urgent reaches the command as SIGTERM, so that it may save.

    def save_before_drain(self, now: float) -> list[Effect]:
        """Stop the command, because nodes that it needs are leaving."""
        return self.stop_ranks("nodes that the command needs are leaving", now, urgent=False)

    def end_if_saved(self, now: float) -> list[Effect]:
        """Stop the command of a job that was asked to end, and wait for it until the deadline."""
        if (ending := self.ending) is None:
            return []
        if not self.plans or now >= ending.deadline:
            return end(self.phases, ending.outcome, ending.reason)
        return [] if self.is_announced else self.stop_ranks(ending.reason, now, urgent=False)

    def halt(self, reason: str, now: float) -> list[Effect]:
        """End a job that cannot continue."""
        reason = self.failures.with_first_failure(reason)
        return [HaltEntry(reason=reason), *end(self.phases, "halted", reason)]

    def record_rollback_request(self, request: RollbackRequested) -> list[Effect]:
        """Refuse a request from `everstep rollback`."""
        reason = "a rollback on request needs everstep's hooks"
        return [RollbackRefusedEntry(request=request.id, reason=reason)]

    def update_problem(self, update: Update) -> str:
        return "everstep only restarts this command; stop the job, and start the new command"


def _resume_entries(chosen: ResumeChosen) -> Iterator[JournalEntry]:
    generation = chosen.generation
    if chosen.warning:
        yield ResumeInDoubtEntry(generation=generation, reason=chosen.warning)
    if chosen.arguments:
        yield ResumeArgumentsEntry(generation=generation, arguments=shlex.join(chosen.arguments))
