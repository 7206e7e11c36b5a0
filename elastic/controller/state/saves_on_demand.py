"""The requests of `everstep checkpoint save`, until each has its answer. This module is pure.

The first checkpoint that is newer than a request answers it, whoever has asked for that one. So
several requests and a regular save can share a checkpoint. The journal has each request and its
answer, from which a new leader, or the next start of a killed job, learns what is still open.
"""

from __future__ import annotations

from collections import defaultdict
from typing import Final

from everstep.elastic.checkpoint.ids import CheckpointId
from everstep.elastic.controller.base.events import Effect, Finish, Send
from everstep.elastic.controller.state.job import Job
from everstep.elastic.protocol.journal.journaled import Journaled
from everstep.elastic.protocol.journal.requests import (
    SaveAcceptedEntry,
    SaveRefusedEntry,
    SaveServedEntry,
)
from everstep.elastic.protocol.messages import SaveFailed, SaveRequested
from everstep.elastic.protocol.plan import Plan

MAX_PLANS: Final = 3
"""The number of plans that try to serve a request. The save itself may be what kills the ranks."""


class SavesOnDemand:
    """The checkpoints that the users of `job` are waiting for."""

    def __init__(self, job: Job) -> None:
        self._job = job
        self._open: dict[str, CheckpointId] = {}
        """For each request without an answer, the newest state that the job had when it came."""
        self._answered: set[str] = set()
        self._ordered_in: defaultdict[str, set[int]] = defaultdict(set)
        """The plans whose ranks this leader has told of each request."""

    def recall(self, journaled: Journaled) -> None:
        """Restore the requests that earlier leaders have accepted or answered."""
        self._answered = {entry.request for entry in journaled.of(SaveServedEntry)}
        self._answered |= {entry.request for entry in journaled.of(SaveRefusedEntry)}
        self._open = {
            entry.request: CheckpointId(entry.step, entry.generation)
            for entry in journaled.of(SaveAcceptedEntry)
            if entry.request not in self._answered
        }

    def record_request(self, request: str) -> list[Effect]:
        """Accept or refuse a request, unless it is known."""
        job = self._job
        if request in self._open or request in self._answered:
            return self.serve()
        if job.plans:
            state = CheckpointId(job.step_in_flight() - 1, max(job.plans))
        else:
            state = CheckpointId(job.shape.megatron.first_step - 1, job.generation - 1)
        self._open[request] = state
        entry = SaveAcceptedEntry(request=request, generation=state.generation, step=state.step)
        return [entry, *self.serve()]

    def save_if_due(self, now: float) -> list[Effect]:
        """Order a user's save, or else a timed one. An ending job orders its last one itself."""
        job = self._job
        served = self.serve()
        if job.ending:
            return served
        if self._open and not job.saves.are_scripts_only:
            # A worker keeps only one order, and this save stands in for a timed one.
            return served + self._order(job.plans[job.generation], now)
        return served + job.saves.check(job.commits.newest, now)

    def _order(self, plan: Plan, now: float) -> list[Effect]:
        """Tell the training ranks of `plan` to save, unless they know of every open request."""
        new = [it for it in self._open if plan.generation not in self._ordered_in[it]]
        why = f"the ranks were stopped {MAX_PLANS} times before they had saved"
        effects = [self._refuse(it, why) for it in new if len(self._ordered_in[it]) >= MAX_PLANS]
        if self._open.keys().isdisjoint(new):
            return effects
        # New ranks begin by making up for an interrupted save, which answers older requests too.
        steps = [plan.resume_step - 2, plan.checkpoint.step if plan.checkpoint else -1]
        for request, state in self._open.items():
            self._ordered_in[request].add(plan.generation)
            if state.generation == plan.generation:
                steps.append(state.step)
        reason = "a user has asked for a checkpoint"
        order = SaveRequested(plan.generation, max(steps), reason, at=now, is_on_demand=True)
        return [*effects, Send(order)]

    def serve(self) -> list[Effect]:
        """Answer the users whose checkpoint is complete, or can never be saved."""
        job = self._job
        if not self._open:
            return []
        if job.shape.megatron.only_restarts or not job.saves.is_on:
            return self._refuse_all("a save on demand needs --save and everstep's hooks")
        return self._serve_newest(has_stopped=job.saves.holds(job.shape.steps - 2))

    def finish(self, finish: Finish) -> list[Effect]:
        """Answer the users who still wait as the job ends."""
        why = f"the job ended first ({finish.outcome}: {finish.reason})"
        return self._serve_newest(has_stopped=True) + self._refuse_all(why)

    def _serve_newest(self, *, has_stopped: bool) -> list[Effect]:
        """Answer the requests that the newest checkpoint satisfies.

        Once training `has_stopped` for good, it is enough that it has the state that they found.
        """
        if (newest := self._job.saves.newest) is None:
            return []
        effects = []
        for request, state in list(self._open.items()):
            # A launch gives what it loads the run's latest generation, however old that is.
            is_loaded = newest == self._job.shape.megatron.saved
            is_newer = state.step < newest.step if is_loaded else state.precedes(newest)
            if is_newer or (has_stopped and state.step <= newest.step):
                effects.append(self._serve(request, newest))
        return effects

    def record_failed(self, report: SaveFailed, now: float) -> list[Effect]:
        """Count a failed save, and tell the users who wait for it, unless another one follows."""
        job = self._job
        is_interrupted = job.stops_at_once or report.checkpoint.generation < job.planned
        answers = [] if job.ending or is_interrupted else self._answer_failed(report)
        if answers and report.moved_to:
            return answers
        return job.saves.record_failed(report, now) + answers

    def _answer_failed(self, report: SaveFailed) -> list[Effect]:
        """Answer the requests that a failed save would have served."""
        requests = [it for it, state in self._open.items() if state.precedes(report.checkpoint)]
        if report.moved_to:
            return [self._serve(it, report.checkpoint, report.moved_to) for it in requests]
        iteration = report.checkpoint.step + 1
        why = f"saving iteration {iteration} failed on {report.member}: {report.reason}"
        return [self._refuse(request, why) for request in requests]

    def _refuse_all(self, reason: str) -> list[Effect]:
        """Answer every open request without a checkpoint."""
        return [self._refuse(request, reason) for request in list(self._open)]

    def _serve(self, request: str, saved: CheckpointId, moved_to: str = "") -> Effect:
        self._close(request)
        return SaveServedEntry(request=request, step=saved.step, moved_to=moved_to)

    def _refuse(self, request: str, reason: str) -> Effect:
        self._close(request)
        return SaveRefusedEntry(request=request, reason=reason)

    def _close(self, request: str) -> None:
        del self._open[request]
        self._ordered_in.pop(request, None)
        self._answered.add(request)
