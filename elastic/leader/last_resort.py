"""Ends a job whose controllers keep failing, once that costs no training.

Healthy ranks need no controller, so they train on however often it fails. But only a controller
ends a job. After each of its errors, this module therefore reads the store, and ends the job if
that was requested, or if the ranks have long been waiting. The outcome is `failed`, at which the
agents write their snapshots to disk. It uses none of the controller's code, where the bug may be.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from contextlib import suppress

from msgspec import structs

from everstep.elastic.protocol.keys import decode, encode, job_prefix, key_of, leader_key, stop_key
from everstep.elastic.protocol.messages import (
    AgentRecord,
    NodeProgress,
    Quiesce,
    ScriptEnded,
    Stop,
    StopRequested,
    StoreMessage,
    WorkerStatus,
)
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.protocol.plan_history import history_of
from everstep.elastic.run_files.own_errors import Backoff
from everstep.elastic.store.messages import has_plan
from everstep.elastic.store.port import AlreadyExists, Guard, Store
from everstep.health.formatting import counted, duration

ENDING_ERRORS = 3
"""The number of errors after which a job that is to end does so without its controller."""
IDLE_ERRORS = 10
"""The fewest errors, without a new step or plan between them, that end any other job."""
WAITING_SECONDS = 1800.0
"""The time that these errors must span if the ranks have failed, stopped or finished."""
SILENT_SECONDS = 7200.0
"""The same if the ranks only commit no step, as in a long evaluation."""
LOOK_SECONDS = 1.0


class Patience:
    """The pure decision whether a job ends after one more error of its controller."""

    def __init__(self) -> None:
        self._ending_errors = self._idle_errors = 0
        self._state: object = None
        self._idle_since = 0.0

    def after_error(self, stored: Sequence[StoreMessage], error: str, now: float) -> Stop | None:
        """Return how the job with these `stored` messages ends, or None if it continues."""
        stop = next((it for it in stored if isinstance(it, Stop)), None)
        request = next((it for it in stored if isinstance(it, StopRequested)), None)
        if stop is None and request is not None:
            reason = f"{request.reason}, and the controller keeps failing: {error}"
            outcome = "failed" if request.save and not request.is_plain else request.outcome
            stop = Stop(
                reason, outcome, saves_snapshots=request.is_plain, stopped_by=request.stopped_by
            )
        if stop is not None:
            self._ending_errors += 1
            return stop if self._ending_errors >= ENDING_ERRORS else None

        plan = None
        with suppress(ValueError):
            plan = history_of(stored).newest()
        statuses = [it for node in stored if isinstance(node, NodeProgress) for it in node.statuses]
        steps = [(it.committed_in, it.committed) for it in statuses if it.committed >= 0]
        waits = plan is None or _ranks_wait(plan, stored, statuses)
        state = plan.generation if plan else 0, max(steps, default=None), waits
        if state != self._state:
            self._state = state
            self._idle_errors = 0
            self._idle_since = now
        self._idle_errors += 1
        if not waits and not steps:
            # A command without hooks reports no steps, however well it trains.
            return None
        seconds = WAITING_SECONDS if waits else SILENT_SECONDS
        if self._idle_errors < IDLE_ERRORS or now - self._idle_since < seconds:
            return None
        idle = f"the job has not trained for {duration(seconds)}"
        return Stop(f"{idle}, and the controller keeps failing: {error}", "failed")


def _ranks_wait(plan: Plan, stored: Sequence[StoreMessage], statuses: list[WorkerStatus]) -> bool:
    """Return whether the ranks of `plan` are known to need a controller before they train again."""
    if any(isinstance(it, Quiesce) and it.generation > plan.generation for it in stored):
        return True
    if any(isinstance(it, NodeProgress) and _is_stalled(it, plan) for it in stored):
        return True
    placed = {assignment.member for assignment in plan.placement}
    if placed - {member for it in stored if isinstance(it, AgentRecord) for member in it.ready}:
        return True
    ended = set()
    for status in statuses:
        if status.broken and status.generation == plan.generation:
            return True
        for report in status.script, status.anomaly, status.refused, status.in_place_failed:
            if report is None or report.generation != plan.generation:
                continue
            # Without hooks, each rank reports only its own end, and no step.
            if not isinstance(report, ScriptEnded) or report.step >= 0:
                return True
            ended.add(status.member)
    return ended >= placed


def _is_stalled(node: NodeProgress, plan: Plan) -> bool:
    return node.stall is not None and node.stall.generation == plan.generation


def messages_in(job: str, values: Mapping[str, bytes]) -> list[StoreMessage]:
    """Decode a job's keys as far as possible."""
    stored = []
    for key, value in values.items():
        # A value that cannot be decoded may be the very error.
        with suppress(Exception):
            if (message := decode(job, key, value)) is not None:
                stored.append(message)
    return stored


def with_discard_note(stop: Stop, stored: Sequence[StoreMessage]) -> Stop:
    """Add what an ending without a controller costs, as the store shows it."""
    plan = None
    with suppress(ValueError):
        plan = history_of(stored).newest()
    if plan is None:
        return stop
    statuses = [it for node in stored if isinstance(node, NodeProgress) for it in node.statuses]
    steps = [(plan.generation, plan.resume_step - 1)]
    steps += [(it.committed_in, it.committed) for it in statuses]
    steps += [(it.trained.generation, it.trained.step) for it in statuses if it.trained]
    _, trained = max(steps)
    checkpoints = plan.checkpoint, *(it.finalized.checkpoint for it in statuses if it.finalized)
    on_disk = [it.step for it in checkpoints if it and it.step <= trained]
    if plan.generation == 1:
        on_disk.append(plan.resume_step - 1)
    count = trained - max(on_disk, default=-1)
    if not count:
        return stop
    note = f"up to {counted(count, 'iteration')}"
    if not on_disk:
        note = f"what was not saved by iteration {trained + 1}"
    if stop.saves_snapshots or stop.outcome == "failed":
        note += ", unless the agents write a snapshot"
    return structs.replace(stop, reason=f"{stop.reason}; this discards {note}")


class LastResort:
    """Counts the errors of the controller `name`, paces its attempts, and ends the job if due."""

    def __init__(self, store: Store, job: str, name: str) -> None:
        self.request: StopRequested | None = None
        """A request to end the job that is not in the store."""
        self._store = store
        self._job = job
        self._name = name
        self._patience = Patience()
        self._backoff = Backoff()
        self._retry_at: float | None = None

    async def after_error(self, error: str, guard: Guard | None = None) -> Stop | None:
        """Count an error, and end the job if that is due. A leader passes its `guard`.

        Returns the job's end if it was over before, and the controller should try no more. After
        this call has ended a job, the controller thus has another chance to complete its files.
        """
        store = self._store
        job = self._job
        now = asyncio.get_running_loop().time()
        self._backoff.add_error(now)
        self._retry_at = now + self._backoff.seconds
        values = (await store.get_prefix(job_prefix(job))).values
        if values.get(leader_key(job)) not in (None, self._name.encode()):
            # The other controller may be sound. If not, it gets here too.
            return None
        stored: list[StoreMessage] = [self.request] if self.request else []
        stored += messages_in(job, values)
        stop = self._patience.after_error(stored, error, now)
        if stop is None or key_of(job, stop) in values:
            return stop
        stop = with_discard_note(stop, stored)
        with suppress(AlreadyExists):
            await store.create(key_of(job, stop), encode(stop), guard=guard)
        return None

    async def pause(self) -> None:
        """Wait out the pause after an error, if there was one. The job's end cuts it short."""
        retry_at = self._retry_at
        self._retry_at = None
        while retry_at is not None and (left := retry_at - asyncio.get_running_loop().time()) > 0:
            await asyncio.sleep(min(left, LOOK_SECONDS))
            if left <= LOOK_SECONDS or self.request or await self.is_over():
                return
            if await self._store.get(key_of(self._job, StopRequested(""))):
                return

    async def is_over(self) -> bool:
        """Return whether the job has ended."""
        return await self._store.get(stop_key(self._job)) is not None

    async def has_begun(self) -> bool:
        """Return whether the job has a plan, so that ranks may be training."""
        return await has_plan(self._store, self._job)
