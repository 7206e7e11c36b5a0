"""The end of a job that runs Megatron's own loop.

Pure. Normally the script ends the job. A job that is to end sooner has its ranks save and exit. If
they are gone, a last generation saves the snapshot as a checkpoint, or else the agents write it. If
the end has a deadline, the agents write it first, as new ranks may take too long to start.
"""

from __future__ import annotations

import math
from itertools import takewhile

from msgspec.structs import replace

from everstep.elastic.config.checkpoint import CheckpointConfig
from everstep.elastic.controller.ending import SAYS_MORE, Ending, end
from everstep.elastic.controller.events import Effect, Send
from everstep.elastic.controller.generations import Job
from everstep.elastic.controller.megatron_states import MegatronStates
from everstep.elastic.controller.script_errors import ScriptErrors
from everstep.elastic.planning.megatron_planner import State
from everstep.elastic.protocol.journal.job import HaltEntry
from everstep.elastic.protocol.messages import SaveRequested, ScriptEnded
from everstep.health.formatting import duration

SAVE_ATTEMPTS = 3
"""So many last generations may fail to save a checkpoint before the agents write the snapshot."""
WRITING_SHARE = 0.25
"""If nothing is saved when this share of checkpoint.grace_seconds is left, the ranks are stopped
and the agents write the snapshot."""


class MegatronEnding:
    """Takes `job` to its end, as its `Job.ending` says, or when its script has ended."""

    def __init__(
        self, job: Job, states: MegatronStates, errors: ScriptErrors, checkpoints: CheckpointConfig
    ) -> None:
        self._job, self._saves, self._states = job, job.saves, states
        self._errors, self._checkpoints = errors, checkpoints
        self._ended: tuple[ScriptEnded, float] | None = None
        """How the script ended, and until when the first rank's report of that is awaited."""
        self._cannot_save = ""
        """Why no further generation tries to save a checkpoint for a job that is ending."""

    def record_script_end(self, ended: ScriptEnded, now: float) -> None:
        """The script of a rank of the newest plan has ended. Only whole replicas end the job."""
        plan = self._job.plans[ended.generation]
        # The first rank reports its checkpoint before it reports the end.
        if ended.member == plan.whole_placement[0].member:
            self._ended = ended, now
        elif self._ended is None and ended.member not in plan.guest_members:
            self._ended = ended, now + self._job.limits.quiesce_timeout_seconds

    def if_script_ended(self) -> list[Effect]:
        """End the job at once if its script has ended."""
        return [] if self._ended is None else self._with_script(self._ended[0])

    def halt(self, reason: str, now: float) -> list[Effect]:
        """End the job, because it cannot continue. What it has committed is saved first."""
        job = self._job
        if job.ending is not None:
            self._cannot_save = reason
        else:
            self.begin("halted", job.with_first_failure(reason))
        if not job.plans or not self._saves.is_on:
            return self.finish(None)
        return self.store(now) + job.announce(reason, True, now)

    def begin(self, outcome: str, reason: str) -> None:
        """The job is to end. One that was asked to stop keeps its deadline."""
        job = self._job
        if job.ending is None or job.ending.outcome not in SAYS_MORE:
            deadline = math.inf if job.ending is None else job.ending.deadline
            job.ending = Ending(job.phases, outcome, reason, self._states.committed, deadline)

    def take_over(self, request: SaveRequested | None) -> None:
        """Another leader had begun to end the job."""
        job = self._job
        if request is None or not request.last:
            return
        job.ending = Ending(job.phases, request.outcome, request.reason, request.after, math.inf)
        job.ending.asked_in, job.ending.asked_at = request.generation, request.at
        if request.outcome not in SAYS_MORE:
            job.ending.deadline = request.at + self._checkpoints.grace_seconds

    def store(self, now: float, generation: int = 0) -> list[Effect]:
        """Ask the ranks of `generation` to save and exit. The request also tells the next leader
        that the job is ending, so it is stored even if there are no ranks to ask."""
        ending = self._job.ending
        if ending is None or (ending.asked_at < math.inf and generation in (0, ending.asked_in)):
            return []
        ending.asked_in, ending.asked_at = generation, min(ending.asked_at, now)
        request = SaveRequested(
            generation, self._states.committed, ending.reason, True, ending.asked_at
        )
        return [Send(replace(request, outcome=ending.outcome))]

    def advance(self, now: float) -> list[Effect]:
        """End the job if its script has ended; bring it closer to its end if it is to end."""
        job = self._job
        ending, plan = job.ending, job.plan
        if self._ended is not None:
            ended, awaited_until = self._ended
            is_known = not self._saves.is_on or self._saves.holds(ended.step - 1)
            return self._with_script(ended) if is_known or now >= awaited_until else []
        if ending is None:
            return []
        if plan is None or plan.snapshots is None or not self._saves.is_on:
            return self.finish(None)
        if now >= ending.deadline:
            return self.finish(None, "that took too long")
        if job.is_announced:
            return self.store(now)
        can_write = self._states.takes_snapshots
        if can_write and self._is_short_of_time(now) and not self._states.is_saved(None):
            return self.store(now) + job.announce(ending.reason, True, now)
        if plan.snapshots.saves_first:
            seconds = job.limits.progress_initial_seconds + self._checkpoints.timeout_seconds
            is_late = now >= job.planned_at + seconds
            return self.halt(f"saving took more than {duration(seconds)}", now) if is_late else []
        # Ranks that are starting may not get to save before the deadline.
        is_recovering = job.ran != job.generation and bool(plan.snapshots.holders)
        if ending.outcome in SAYS_MORE or is_recovering:
            return self.store(now) + job.announce(ending.reason, True, now)
        if job.ran == job.generation:
            return self.store(now, job.generation)
        if self._states.committed < plan.resume_step:
            # The ranks are still loading from disk, so there is nothing new to save.
            return self.finish(None)
        return self.store(now)

    def _is_short_of_time(self, now: float) -> bool:
        """Whether the time until the job must end is needed to write the snapshot."""
        seconds = WRITING_SHARE * self._checkpoints.grace_seconds
        return self._job.ending is not None and now >= self._job.ending.deadline - seconds

    def without_ranks(self, state: State, now: float) -> list[Effect]:
        """What is to be done for a job that is ending; nothing: ranks are to save `state`."""
        assert self._job.ending is not None
        has_deadline = self._job.ending.deadline < math.inf
        # torchrun cannot load a snapshot, so the time that is left is used to make it a checkpoint.
        converts = has_deadline and bool(state.holders) and not self._saves.holds(state.step - 1)
        if not (self._states.is_unsaved(state) or (converts and self._saves.is_on)):
            return self.finish(state)
        if why_not := self._why_not_save(now):
            return self.by_writing(state, why_not, now)
        return self._write(state, now) if has_deadline else []

    def _write(self, state: State, now: float) -> list[Effect]:
        """Have the agents write the snapshot for the job's end, unless they have or cannot."""
        order = self._states.writes.begin(state, now) if self._states.is_unsaved(state) else []
        return self.store(now) + order if order else []

    def _why_not_save(self, now: float) -> str:
        """Why no generation is to save a checkpoint for the job that is ending; empty: one is."""
        if self._is_short_of_time(now):
            return "that took too long"
        newest_first = (self._job.plans[number] for number in sorted(self._job.plans, reverse=True))
        tried = list(takewhile(lambda p: p.snapshots and p.snapshots.saves_first, newest_first))
        if tried and (errors := self._errors.came_in(tried[0].generation)):
            return f"the script raised {errors[0].text}"
        if len(tried) >= SAVE_ATTEMPTS:
            return f"{len(tried)} attempts failed"
        return self._cannot_save

    def by_writing(self, state: State, why: str, now: float) -> list[Effect]:
        """No ranks can save a checkpoint, because of `why`: have the agents write the snapshot."""
        if order := self._write(state, now):
            return order
        problem = f"{why}; nor could the snapshot be written: {self._states.writes.problem}"
        return self.finish(state, problem)

    def _with_script(self, ended: ScriptEnded) -> list[Effect]:
        job = self._job
        steps = ended.step + 1
        if job.ending is None and ended.is_early:
            self.begin("interrupted", f"Megatron exited after iteration {steps}")
        if not ended.is_early and (job.ending is None or job.ending.outcome not in SAYS_MORE):
            return end(job.phases, "completed", f"all {steps} steps are committed")
        return self.finish(State(ended.step))

    def finish(self, state: State | None, problem: str = "") -> list[Effect]:
        """End the job now, with this `state` (None: that of the last committed step). `problem` is
        why that is not saved, if it is not."""
        job = self._job
        assert job.ending is not None
        outcome, reason = job.ending.outcome, job.ending.reason
        if self._states.is_saved(state):
            outcome = outcome if outcome in SAYS_MORE else "saved"
        elif problem:
            reason += f"; its last checkpoint could not be saved: {problem}"
        entries = [HaltEntry(reason=reason)] if outcome == "halted" else []
        return [*entries, *end(job.phases, outcome, reason)]
