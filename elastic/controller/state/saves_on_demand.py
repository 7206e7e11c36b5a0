"""The requests of `everstep checkpoint save`, until each has its answer. This module is pure.

The first checkpoint that is newer than a request answers it, whoever has asked for that one. So
several requests and a regular save can share a checkpoint. The journal has each request and its
answer, from which a new leader, or the next start of a killed job, learns what is still open.
"""

from __future__ import annotations

from collections import defaultdict
from typing import Final

from everstep.elastic.checkpoint.ids import CheckpointId
from everstep.elastic.controller.base.events import Effect, Send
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
    """The checkpoints that users are waiting for, in a job that was launched from `loaded`."""

    def __init__(self, loaded: CheckpointId | None) -> None:
        self._loaded = loaded
        self._open: dict[str, CheckpointId] = {}
        """For each request without an answer, the newest state that the job had when it came."""
        self._answered: set[str] = set()
        self._ordered_in: defaultdict[str, set[int]] = defaultdict(set)
        """The plans whose ranks this leader has told of each request."""

    @property
    def are_awaited(self) -> bool:
        """Whether any request has no answer yet."""
        return bool(self._open)

    def recall(self, journaled: Journaled) -> None:
        """Restore the requests that earlier leaders have accepted or answered."""
        self._answered = {entry.request for entry in journaled.of(SaveServedEntry)}
        self._answered |= {entry.request for entry in journaled.of(SaveRefusedEntry)}
        self._open = {
            entry.request: CheckpointId(entry.step, entry.generation)
            for entry in journaled.of(SaveAcceptedEntry)
            if entry.request not in self._answered
        }

    def record_request(self, request: str, state: CheckpointId) -> list[Effect]:
        """Accept a request that finds the job at `state`, unless it is known."""
        if request in self._open or request in self._answered:
            return []
        self._open[request] = state
        return [SaveAcceptedEntry(request=request, generation=state.generation, step=state.step)]

    def order(self, plan: Plan, now: float) -> list[Effect]:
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

    def serve(self, newest: CheckpointId | None, *, has_stopped: bool) -> list[Effect]:
        """Answer the requests that the `newest` checkpoint satisfies.

        Once training `has_stopped` for good, it is enough that it has the state that they found.
        """
        if newest is None:
            return []
        effects = []
        for request, state in list(self._open.items()):
            # A launch gives what it loads the run's latest generation, however old that is.
            is_newer = (
                state.step < newest.step if newest == self._loaded else state.precedes(newest)
            )
            if is_newer or (has_stopped and state.step <= newest.step):
                effects.append(self._serve(request, newest))
        return effects

    def record_failed(self, report: SaveFailed) -> list[Effect]:
        """Answer the requests that a failed save would have served."""
        requests = [it for it, state in self._open.items() if state.precedes(report.checkpoint)]
        if report.moved_to:
            return [self._serve(it, report.checkpoint, report.moved_to) for it in requests]
        iteration = report.checkpoint.step + 1
        why = f"saving iteration {iteration} failed on {report.member}: {report.reason}"
        return [self._refuse(request, why) for request in requests]

    def refuse_all(self, reason: str) -> list[Effect]:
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
