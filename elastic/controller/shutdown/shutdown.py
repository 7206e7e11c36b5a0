"""The end of a job. This module is pure.

Normally the script ends the job. To end sooner, the job has its ranks save and exit. After SIGTERM,
they save only once the snapshot of their step is on disk, since that is quicker than a checkpoint
(`snapshot_requests`).

If the ranks are already gone, a job that is stopped has the agents write the snapshot, and ends.
New ranks would start the script again, which may overwrite its files. They are started only to
save a checkpoint before a halt, if the snapshot cannot be written, or if a user has asked for that
checkpoint with `everstep stop --save`. If the failure policy gives up on these ranks, or there are
too few GPUs for them, the snapshot on disk is all that is left.

While the snapshot is the only copy of committed steps, no deadline ends the job. It holds the
snapshot, and tries to write it for checkpoint.timeout_seconds. Plain `everstep stop` is the
exception. It pauses the ranks, has the snapshot written, and ends the job even if that fails.

`table` has the states and their transitions. A new leader learns from the stored
`SaveRequested` that the job is ending.
"""

from __future__ import annotations

import math
from typing import assert_never

from msgspec.structs import replace

from everstep.elastic.controller.base.ending import FINAL_OUTCOMES, Ending, end
from everstep.elastic.controller.base.errors import CANNOT_SAVE
from everstep.elastic.controller.base.events import Effect, Send
from everstep.elastic.controller.policy.plain_command import (
    attempt_without_hooks,
    reason_to_halt,
    why_hooks_are_needed,
    why_no_attempt,
)
from everstep.elastic.controller.policy.policy import FailurePolicy
from everstep.elastic.controller.shutdown.table import (
    PAUSE_SECONDS,
    WRITING_FRACTION,
    Action,
    Conditions,
    decide,
)
from everstep.elastic.controller.snapshots.snapshot_requests import SnapshotRequests
from everstep.elastic.controller.snapshots.states import States
from everstep.elastic.controller.state.job import Job
from everstep.elastic.planning.restore_points import RestorePoint
from everstep.elastic.protocol.attempts import Response
from everstep.elastic.protocol.bans import REPORT_BUG
from everstep.elastic.protocol.journal.job import HaltEntry
from everstep.elastic.protocol.messages import Relaunch, SaveRequested, ScriptEnded
from everstep.elastic.protocol.messages.requests import StoppedBy
from everstep.elastic.protocol.plan import Plan
from everstep.health.formatting import counted, duration


class Shutdown:
    """The shutdown of a job that is stopped, halted or done with its script."""

    def __init__(
        self,
        job: Job,
        states: States,
        policy: FailurePolicy,
        requests: SnapshotRequests,
        world_size: int,
    ) -> None:
        self._world_size = world_size
        self._job = job
        self._saves = job.saves
        self._states = states
        self._policy = policy
        self._requests = requests
        self._checkpoints = job.checkpoint_settings
        self._ended: tuple[ScriptEnded, float] | None = None
        """The script's end, and the time until which the first rank's report is awaited."""
        self._cannot_save = ""
        """The reason why no further generation tries to save the last checkpoint, if any."""
        self._trained = -1
        """The last step that the ranks had finished before they were restarted only to save."""
        self.wanted_relaunch: Relaunch | None = None
        """The request of ranks that have found the job's settings wrong, before they trained."""

    def record_script_end(self, ended: ScriptEnded, now: float) -> None:
        """Record that a rank's training script has ended. Ignore ranks of reduced-TP replicas."""
        plan = self._job.plans[ended.generation]
        if ended.is_alone:
            self._cannot_save = f"the script has exited on {ended.member.device}"
        # The first rank reports its checkpoint before it reports the end.
        elif ended.member == plan.whole_placement[0].member:
            self._ended = ended, now
        elif self._ended is None and ended.member not in plan.guest_members:
            self._ended = ended, now + self._job.limits.quiesce_timeout_seconds

    def if_script_ended(self) -> list[Effect]:
        """End the job at once if the script has ended with nothing to save."""
        if self.wanted_relaunch is not None:
            return self.relaunch(self.wanted_relaunch)
        return [] if self._ended is None else self._with_script(self._ended[0])

    @property
    def _was_told_to_stop(self) -> bool:
        job = self._job
        return bool(job.ending and (job.ending.deadline < math.inf or job.phases.stopped_by))

    def relaunch(self, request: Relaunch) -> list[Effect]:
        """End the job now, without saving, and have it launched again unless it was to stop."""
        job = self._job
        if self._was_told_to_stop:
            return self.finish(None)
        how = "again" if request.derived else "again without hooks"
        reason = f"the job is launched {how}, because {request.reason}"
        return end(job.phases, "interrupted", reason + self.discard_note(None), relaunch=request)

    def halt(self, reason: str, now: float) -> list[Effect]:
        """End a job that cannot continue, after saving its committed steps."""
        job = self._job
        if job.ending is not None:
            self._cannot_save = reason
        else:
            self.begin("halted", job.failures.with_first_failure(reason))
        if not job.plans or not self._saves.is_on:
            return self.finish(None)
        return self.store(now) + job.stop_ranks(reason, now, urgent=True)

    def leave_refused_saves(self, now: float) -> list[Effect]:
        """End a launch whose saves keep being refused, if the plain command can take over."""
        job = self._job
        error = self._saves.why_refused
        if not error or job.ending is not None:
            return []
        corrected = self._policy.evidence.why_hooks
        if why_no_attempt(job, job.committed, self._world_size, corrected, goes_back=True):
            return []
        self._policy.suspect_saves()
        reason = f"{CANNOT_SAVE}{error}; fix that error, or choose another --save"
        self.begin("halted", reason)
        # As the job is ending already, this starts no ranks for one more save.
        return self._policy.store() + self.halt(reason, now)

    def begin(self, outcome: str, reason: str, deadline: float = math.inf) -> None:
        """Begin shutting the job down. The deadline of an earlier stop request still applies."""
        job = self._job
        before = self._job.ending
        if before is None:
            job.begin_ending(outcome, reason, deadline)
        elif before.outcome not in FINAL_OUTCOMES:
            job.begin_ending(outcome, reason, before.deadline, is_urgent=before.is_urgent)

    def take_over(self, request: SaveRequested | None) -> None:
        """Continue ending the job, if the previous leader had begun to."""
        job = self._job
        if request is None or not request.last:
            return
        job.phases.record_stop(job.phases.stopped_by or request.stopped_by)
        is_final = request.outcome in FINAL_OUTCOMES
        deadline = math.inf if is_final else request.at + self._checkpoints.grace_seconds
        ending = job.begin_ending(request.outcome, request.reason, deadline)
        ending.record_request(request.generation, request.at)

    def store(self, now: float, generation: int = 0) -> list[Effect]:
        """Ask the ranks to save a checkpoint and exit. `generation` identifies their launch.

        The request is written to the store even if no ranks are running, so that a controller that
        takes over as leader knows that the job is shutting down.
        """
        ending = self._job.ending
        if ending is None or (ending.asked_at < math.inf and generation in (0, ending.asked_in)):
            return []
        ending.record_request(generation, min(ending.asked_at, now))
        request = SaveRequested(
            generation, self._states.committed, ending.reason, True, ending.asked_at
        )
        stopped_by = self._job.phases.stopped_by
        return [Send(replace(request, outcome=ending.outcome, stopped_by=stopped_by))]

    def advance(self, now: float) -> list[Effect]:
        """End the job if its script has ended, or make progress on a requested shutdown."""
        job = self._job
        if self.wanted_relaunch is None and self._awaits_first_rank(now):
            return []
        if ends := self.if_script_ended():
            return ends
        if job.ending is None:
            return []
        if job.plan is None:
            return self.finish(None)
        action = decide(self._conditions(job.ending, job.plan, now))
        return self._perform(action, job.ending.reason, now)

    def _awaits_first_rank(self, now: float) -> bool:
        """Return whether the script has ended, but its last checkpoint may yet be reported."""
        job = self._job
        if self._ended is None:
            return False
        ended, awaited_until = self._ended
        if now >= awaited_until:
            return False
        if job.ending is None and job.storage.held_among(job.placed):
            self._ended = ended, now + job.limits.quiesce_timeout_seconds
        return self._saves.is_on and not self._saves.holds(ended.step - 1)

    def _conditions(self, ending: Ending, plan: Plan, now: float) -> Conditions:
        job = self._job
        states = self._states
        is_unwritten = states.writes.is_under_way or not states.is_saved(None)
        return Conditions(
            is_terminated=ending.is_urgent,
            is_halted=ending.outcome in FINAL_OUTCOMES,
            is_plain_stop=job.phases.is_plain_stop,
            has_save=self._saves.is_on,
            takes_snapshots=states.takes_snapshots,
            is_exposed=states.takes_snapshots and is_unwritten,
            cannot_save=bool(self._cannot_save),
            only_save=plan.megatron.saves_first,
            load_from_memory=bool(plan.megatron.holders),
            have_started=job.ran == plan.generation,
            have_committed=states.committed >= plan.resume_step,
            were_asked=ending.asked_in == plan.generation,
            may_hurry=self._requests.may_hurry,
            are_in_last_step=self._requests.awaits_step(now),
            is_announced=job.is_announced,
            stops_at_once=job.stops_at_once,
            passes_on_sigterm=job.announced is not None and job.announced.after_sigterm,
            awaits_ranks=bool(job.quiescence.awaited),
            is_short_of_time=self._is_short_of_time(now),
            is_past_deadline=now >= ending.deadline,
            is_past_timeout=now >= ending.deadline + self._checkpoints.timeout_seconds,
            pause_is_late=now >= ending.asked_at + PAUSE_SECONDS,
            conversion_is_late=now >= job.planned_at + self._conversion_seconds,
        )

    def _perform(self, action: Action, reason: str, now: float) -> list[Effect]:
        job = self._job
        match action:
            case Action.WAIT:
                return []
            case Action.RECORD:
                return self.store(now)
            case Action.HURRY:
                return self._requests.hurry(reason, now) + self.advance(now)
            case Action.SAVE:
                return self.store(now, max(job.plans))
            case Action.PAUSE:
                return self.store(now) + job.stop_ranks(reason, now, urgent=False)
            case Action.STOP:
                return self.store(now) + job.stop_ranks(reason, now, urgent=True)
            case Action.ABANDON:
                return self.halt(f"saving took more than {duration(self._conversion_seconds)}", now)
            case Action.FINISH:
                return self.finish(None)
            case Action.TIME_OUT:
                return self.finish(None, "saving took too long")
            case _:
                assert_never(action)

    @property
    def _conversion_seconds(self) -> float:
        """The time that new ranks get to start and to save."""
        return self._job.limits.progress_initial_seconds + self._checkpoints.timeout_seconds

    def _is_short_of_time(self, now: float) -> bool:
        """Return whether the shutdown deadline leaves only enough time to write the snapshot."""
        job = self._job
        notice = self._checkpoints.grace_seconds
        if job.members.draining:
            notice = min(notice, job.limits.drain_timeout_seconds)
        return job.ending is not None and now >= job.ending.deadline - WRITING_FRACTION * notice

    def without_ranks(self, state: RestorePoint, now: float) -> list[Effect] | None:
        """End a job whose ranks have stopped, if that is possible without restarting them.

        Returns None if the ranks must first be restarted to save a checkpoint.
        """
        assert self._job.ending is not None
        self._trained = max(self._trained, self._job.commits.trained, self._states.committed)
        if self._job.phases.is_plain_stop:
            # Only other nodes get another attempt, since `write` does not repeat one at once.
            order = self._states.write(state, now)
            problem = self._states.writes.problem
            return self.store(now) + order if order else self.finish(state, problem)
        has_deadline = self._job.ending.deadline < math.inf
        # torchrun cannot load a snapshot.
        is_asked_for = self._job.phases.stopped_by is StoppedBy.COMMAND
        wants_checkpoint = not has_deadline or (is_asked_for and not self._job.ending.is_urgent)
        converts = wants_checkpoint and state.holders and not self._saves.holds(state.step - 1)
        if not (self._states.is_unsaved(state) or (converts and self._saves.is_on)):
            return self.finish(state)
        if why_not := self._why_not_save(now):
            return self.by_writing(state, why_not, now)
        return self._write(state, now) if has_deadline else None

    def _write(self, state: RestorePoint, now: float) -> list[Effect] | None:
        """Have the agents write the snapshot. Returns None once that has succeeded or timed out."""
        writes = self._states.writes
        if not self._states.is_unsaved(state):
            return None
        order = writes.begin(state, now)
        return self.store(now) + order if order or writes.will_retry(state, now) else None

    def _why_not_save(self, now: float) -> str:
        """Return why the ranks must not be restarted to save a final checkpoint.

        The result is an empty string if they may be restarted.
        """
        if self._is_short_of_time(now):
            return "saving took too long"
        decision = self._policy.decision
        if decision is not None and decision.response is Response.WRITE_SNAPSHOT:
            return decision.reason
        return self._cannot_save

    def by_writing(self, state: RestorePoint, why: str, now: float) -> list[Effect]:
        """Have the nodes' agents write the in-memory snapshot to disk, and then end the job.

        `why` is the reason why the ranks cannot save a regular checkpoint instead.
        """
        if (waits := self._write(state, now)) is not None:
            return waits
        problem = f"{why}; the snapshot could not be written either: {self._states.writes.problem}"
        return self.finish(state, problem)

    def _with_script(self, ended: ScriptEnded) -> list[Effect]:
        """End the job with its script. Returns no effects if the snapshot must be written first."""
        job = self._job
        steps = ended.step + 1
        is_unsaved = self._saves.is_on and not self._saves.holds(ended.step - 1)
        failure = self._saves.failure(ended.step - 1) if is_unsaved else None
        if job.ending is None and failure:
            self.begin("interrupted", f"iteration {steps} could not be saved: {failure}")
        if job.ending is None and ended.is_early:
            self.begin("interrupted", f"Megatron exited after iteration {steps}")
        if is_unsaved and job.ending is not None:
            if not self._states.takes_snapshots:
                return self.finish(RestorePoint(ended.step))
            self._ended = None
            self._cannot_save = failure or "the script saved none"
            return []
        is_finished = not ended.is_early and steps >= job.shape.steps
        if is_finished and (job.ending is None or job.ending.outcome not in FINAL_OUTCOMES):
            return end(job.phases, "completed", f"all {steps} iterations are committed")
        if job.ending is None:
            # The script has chosen its last iteration, as by early stopping. During a stop, its
            # own signal handler may have ended the loop instead.
            return end(job.phases, "completed", f"the script ended after iteration {steps}")
        return self.finish(RestorePoint(ended.step))

    def discard_note(self, state: RestorePoint | None) -> str:
        """Return the clause that counts the iterations that are not on disk, or "" if all are.

        `state` is the final state, which may be newer than any step that the ranks have reported.
        """
        job = self._job
        states = self._states
        reported = max(self._trained, job.commits.trained, states.committed)
        trained = max(reported, state.step if state else -1)
        on_disk = (it.step for it in states.loadable() if it.is_on_disk)
        kept = max(on_disk, default=states.first_step - 1)
        if trained <= kept:
            return ""
        # After SIGTERM, the agents also write snapshots of their own accord.
        is_terminated = job.ending is not None and job.ending.is_urgent
        may_have_more = is_terminated and self._saves.is_on and state is None
        count = counted(trained - kept, "iteration")
        since = f" after iteration {kept + 1}" if kept >= 0 else ""
        bound = "up to " if may_have_more else ""
        return f"; this discards {bound}{count}{since}"

    def finish(
        self, state: RestorePoint | None, problem: str = "", *, saves_snapshots: bool = False
    ) -> list[Effect]:
        """End the job now, and report whether its final training state was saved to disk.

        `state` is that final state, or None for the state after the last committed step. `problem`
        is the reason to report if the state was not saved.
        """
        job = self._job
        assert job.ending is not None
        outcome = job.ending.outcome
        reason = job.ending.reason
        if self._policy.record.suspects_hooks and not self._was_told_to_stop:
            corrected = self._policy.evidence.why_hooks
            step = self._states.committed
            if state is not None and (state.is_on_disk or state.step < step):
                # Steps that no snapshot has are lost in any case.
                step = state.step
            why = why_no_attempt(job, step, self._world_size, corrected)
            if not why:
                return self.relaunch(attempt_without_hooks(reason))
            reason += f"; the job could not try without everstep's hooks, because {why}"
        elif self._policy.record.drops_hooks and not self._was_told_to_stop:
            why = why_hooks_are_needed(job, self._states.committed, self._world_size)
            if not why:
                return self.relaunch(Relaunch(f"{reason}; {REPORT_BUG}"))
            reason = reason_to_halt(reason, why)
        # Such a job has saved all that it may, and a scheduler's signal must not end its run.
        has_scripts = self._states.own_files.latest.lacks_in_extra_saves and self._saves.holds(-1)
        if self._states.is_saved(state) or (has_scripts and job.phases.stopped_by is None):
            outcome = outcome if outcome in FINAL_OUTCOMES else "saved"
        elif problem:
            reason += f"; its last checkpoint could not be saved: {problem}"
        if not saves_snapshots:
            reason += self.discard_note(state)
        entries = [HaltEntry(reason=reason)] if outcome == "halted" else []
        return [*entries, *end(job.phases, outcome, reason, saves_snapshots=saves_snapshots)]
