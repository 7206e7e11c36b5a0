"""Tells the agent what a rank is doing, and how fast its GPU is. It also lets faults strike.

everstep does not see when Megatron waits for other ranks. So a rank reports all its time as a wait,
and no agent kills it for taking too long. If all ranks wait for longer than they have learned to,
the controller names the culprit from their `stack_snapshot`. Each microbatch that is read counts as
progress. Only the wait for the data loader is a rank's own, with health.data_timeout_seconds.

The ranks of a guest are watched in the same way. They have no deadline while they await a step.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from typing import Any, Final

import torch
from msgspec import structs
from torch import nn

from everstep.elastic.faults.schema import FaultPhase
from everstep.elastic.worker.heartbeat import HeartbeatSender
from everstep.elastic.worker.link import AgentLink, Received
from everstep.health.hangs import StackSnapshot
from everstep.health.heartbeat import Activity, ActivityLog, Heartbeat
from everstep.trainer.megatron_loop.adapter import data_waits
from everstep.trainer.megatron_loop.adapter.attention import around_core_attention
from everstep.trainer.megatron_loop.adapter.fault_points import FaultPoints
from everstep.trainer.megatron_loop.assignment import Assignment
from everstep.trainer.megatron_loop.faults import RankFaults
from everstep.trainer.megatron_loop.host_copies import current_stream
from everstep.trainer.megatron_loop.own_time import OwnTime
from everstep.trainer.megatron_loop.stack_snapshot import Locator, identity_of
from everstep.trainer.process.profiler import Profiler

COLD_STEPS: Final = 2
"""The first steps of a process compile kernels and make connections, and predict nothing."""
ENVIRONMENT: Final = {
    # NCCL's watchdog would abort the ranks that wait for a lost or stuck one, and their GPUs would
    # be blamed. everstep ends such waits.
    "TORCH_NCCL_ASYNC_ERROR_HANDLING": "0",
    "TORCH_NCCL_DESYNC_DEBUG": "0",
    "TORCH_NCCL_ENABLE_MONITORING": "0",
}


class RankLog(ActivityLog):
    """A log in which all time is a wait, but that for the data loader."""

    def __init__(self, assignment: Assignment) -> None:
        member, now = assignment.spec.member, time.monotonic()
        super().__init__(member.device, member.incarnation, now)
        self._named = identity_of(assignment)
        self.reads_since: float | None = None
        self._training_thread = threading.get_ident()
        self.waits_since = now
        self.wait(now)

    def begin(
        self, activity: Activity, step: int, now: float, *, generation: int, cold: bool
    ) -> None:
        """The activity under way ends, and another begins."""
        self.resume(now)
        super().begin(activity, step, now, generation=generation, cold=cold)
        self.wait(now)
        self.waits_since = now

    @contextmanager
    def reading(self) -> Iterator[None]:
        """The block reads a microbatch."""
        if threading.get_ident() != self._training_thread:
            yield
            return
        self.reads_since = time.monotonic()
        try:
            yield
        finally:
            now = self.waits_since = time.monotonic()
            self.resume(now)
            self.wait(now)
            self.reads_since = None

    def heartbeat(self, now: float) -> Heartbeat:
        """The heartbeat to send now. It names the rank, in case it is the last one."""
        since = self.reads_since
        beat = structs.replace(super().heartbeat(now), stack_snapshot=self._named)
        if since is None:
            return beat
        reading = replace(beat.current, activity=Activity.DATA, own_seconds=max(0.0, now - since))
        return structs.replace(beat, current=reading, waiting_seconds=None)


class Watch:
    """The heartbeats of a rank. Making it starts them."""

    def __init__(self, assignment: Assignment, link: AgentLink) -> None:
        os.environ.update(ENVIRONMENT)
        self._assignment, spec = assignment, assignment.spec
        self._strikes, self._own_time = RankFaults(assignment, link), OwnTime()
        self._profiler = Profiler(spec, link, has_gpu=True)
        self._log, self._locator = RankLog(assignment), Locator(assignment)
        self.step = self._next_step = assignment.plan.resume_step
        self._fault_points: FaultPoints
        self._steps_begun = 0
        self._activity = Activity.REBUILD
        self.show(Activity.REBUILD)
        seconds = spec.health.heartbeat_seconds, spec.health.slow_user_code_seconds
        heartbeats = HeartbeatSender(spec.member, link, *seconds)
        heartbeats.log = self._log
        heartbeats.start(self._locate, spec.clock)

    def receive(self, message: Received) -> None:
        """Take a message of the agent, in the link's thread."""
        self._strikes.receive(message)

    def install(self) -> None:
        """Wrap Megatron's functions, after everstep's other wrappers."""
        self._locator.stream = torch.cuda.current_stream()
        data_waits.install(self._log.reading)
        self._fault_points = FaultPoints(self._strikes, self.step)

    def with_faults(self, schedule: Callable[..., Any]) -> Callable[..., Any]:
        """Megatron's `schedule` for the present step of a guest, which has no `train_step` in which
        faults would strike. Give it its arguments by keyword."""
        return self._fault_points.in_schedule(schedule, self.step)

    def time_model(self, chunks: Sequence[nn.Module]) -> None:
        """Measure the speed of the GPU in this model."""

        def timed(work: Callable[[], Any]) -> Any:
            return self._own_time.timed(partial(self._strikes.slowed, self.step, work))

        around_core_attention(chunks, timed)

    def profile(self, step: int) -> None:
        """`step` is next, and nothing of it is launched yet: a profile may begin or end."""
        self._profiler.step_begins(step, self._assignment.plan, self._assignment.rank)

    def show(self, activity: Activity, step: int | None = None) -> None:
        """The training thread begins an activity; with a `step`, that step too."""
        # A guest neither updates nor votes. Faults of these phases strike while the others do.
        ends_guests_step = activity is Activity.AWAITING_STEP and self._steps_begun > 0
        if ends_guests_step:
            self._strikes.strike(FaultPhase.OPTIMIZER, self.step)
        if step is not None:
            self.step, self._next_step, self._steps_begun = step, step + 1, self._steps_begun + 1
            self._locator.stream = current_stream()
            self._own_time.step_begins()
        self._activity, generation = activity, self._assignment.plan.generation
        self._log.begin(
            activity, self.step, time.monotonic(), generation=generation, cold=self._is_cold
        )
        if activity is Activity.RESHARD:
            self._strikes.strike(FaultPhase.RESHARD, self.step)
        elif ends_guests_step:
            self._strikes.strike(FaultPhase.VOTE, self.step)

    @contextmanager
    def during(self, activity: Activity) -> Iterator[None]:
        """Show an activity for the block."""
        before = self._activity
        self.show(activity)
        yield
        self.show(before)

    def own_seconds(self) -> Callable[[], float]:
        """At the end of a step: a function for another thread that returns how long this GPU took
        for a piece of work that is the same on its peers; 0 if that is not known."""
        return self._own_time.step_ends()

    @property
    def _is_cold(self) -> bool:
        return self._steps_begun <= COLD_STEPS

    def _locate(self) -> StackSnapshot:
        """In the heartbeat thread. No save predicts the next: a file system has its bad minutes."""
        health, is_saving = self._assignment.spec.health, self._activity is Activity.SAVING
        is_unlearned = is_saving or self._is_cold
        least = health.progress_initial_seconds if is_unlearned else health.progress_floor_seconds
        awaits_step = self._activity is Activity.AWAITING_STEP
        has_lasted = not awaits_step and time.monotonic() - self._log.waits_since > least / 2
        found = self._locator.stack_snapshot(
            self.step,
            is_rare=is_saving,
            is_reading=self._log.reads_since is not None,
            has_lasted=has_lasted,
        )
        return replace(found, next_step=self._next_step, awaits_step=awaits_step)
