"""Reports a rank's activity and GPU speed to the node's agent, and fires injected faults.

everstep cannot see when Megatron waits for other ranks. A rank therefore reports all its time as
waiting, so that no agent kills it for being slow. Reading a microbatch counts as progress. If no
rank progresses within a timeout learned from earlier steps, the controller finds the hung rank from
the ranks' stack traces. The exception is time in the data loader, which counts against the rank
itself and is limited by health.data_timeout_seconds, except in the first steps and in evaluations.

Outside `train_step`, a script may do anything at any interval, so earlier steps predict nothing.
There it gets at least the timeout of Megatron's process groups, as it does under torchrun. So does
a rank that is seen working on its host within a step, for example to write a file. Its work after
`pretrain`, such as an export or an upload, may take any time.

All of these deadlines end early once a collective has outlasted its timeout (`collective_timer`).
That does not apply while its peers wait for a rank only because of everstep: one that loads a
snapshot, or compiles what the others have kept through a recovery.

A look at the stack and the process groups holds the GIL for milliseconds, so a rank takes none
while it is moving: while it reads microbatches or, as most ranks read none, launches attention.

The ranks of a replica at a reduced TP degree are monitored in the same way, but have no timeout
while they wait for their next step.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from typing import Any, Final, NoReturn

import torch
from msgspec import structs
from torch import nn

from everstep.elastic.faults.schema import FaultPhase
from everstep.elastic.protocol.messages import ConnectionLost, GpuDraining, WorkerHeartbeat
from everstep.elastic.run_files.debug_log import debug_log
from everstep.elastic.worker.heartbeat import HeartbeatSender
from everstep.elastic.worker.link import AgentLink, Received
from everstep.health.error_causes import ErrorCause
from everstep.health.hangs import StackSnapshot
from everstep.health.heartbeat import UNLIMITED_SECONDS, Activity, ActivityLog, Heartbeat
from everstep.health.policy import patience_after_hangs, progress_deadline
from everstep.trainer.base.assignment import Gpu, RankContext
from everstep.trainer.base.host_copies import current_stream
from everstep.trainer.base.interruption import Interruption
from everstep.trainer.features.hangs.faults import RankFaults
from everstep.trainer.features.hangs.own_time import OwnTime
from everstep.trainer.features.hangs.probes.attention import time_attention
from everstep.trainer.features.hangs.probes.fault_points import FaultPoints
from everstep.trainer.features.hangs.probes.waits import Waits
from everstep.trainer.features.hangs.stack_snapshot import Locator, identity_of
from everstep.trainer.features.in_place.communicators.status import failed_groups
from everstep.trainer.features.metrics.gpu_usage.profiler import Profiler
from everstep.trainer.hooks import hooks

COLD_STEPS: Final = 2
"""The number of first steps that compile kernels and open connections, so that their duration does
not predict later steps."""
_IDLE: Final = (Activity.AWAITING_PLAN, Activity.AWAITING_STEP)
ENVIRONMENT: Final = {
    # NCCL's watchdog would abort the ranks that wait for a lost or stuck one, and their GPUs would
    # be blamed. everstep ends such waits, and reports the errors that the watchdog finds.
    "TORCH_NCCL_ASYNC_ERROR_HANDLING": "0",
    "TORCH_NCCL_DESYNC_DEBUG": "0",
    "TORCH_NCCL_ENABLE_MONITORING": "0",
}


class RankLog(ActivityLog):
    """A rank's activity log for hang detection.

    All time counts as waiting for other ranks, except the time spent in the data loader.
    """

    def __init__(
        self,
        assignment: RankContext,
        patience: Callable[[], float] = float,
        timeout: Callable[[], float] = float,
        longest_timeout: Callable[[], float] = float,
    ) -> None:
        member = assignment.spec.member
        now = time.monotonic()
        super().__init__(member.device, member.incarnation, now)
        self.identity = identity_of(assignment)
        self._patience = patience
        self._timeout = timeout
        self._beating = threading.Lock()
        self._longest_timeout = longest_timeout
        self.reported_patience = 0.0
        self.reads_since: float | None = None
        self._training_thread = threading.get_ident()
        self.waits_since = now
        self.usual_wait = 0.0
        """The longest wait in the forward and backward passes of the latest steady step."""
        self.wait(now)

    def begin(
        self, activity: Activity, step: int, now: float, *, generation: int, cold: bool
    ) -> None:
        """Record that the rank ends its current activity, such as computing, and begins another."""
        self.resume(now)
        super().begin(activity, step, now, generation=generation, cold=cold)
        self.wait(now)
        self.waits_since = now

    def read(self, microbatch: Callable[[], Any]) -> Any:
        """Call the function that reads a `microbatch`, which counts as time in the data loader."""
        if threading.get_ident() != self._training_thread:
            return microbatch()
        self.reads_since = time.monotonic()
        try:
            return microbatch()
        finally:
            self.note_progress()
            self.reads_since = None

    def note_progress(self) -> None:
        """End the current wait, and begin another."""
        now = self.waits_since = time.monotonic()
        self.resume(now)
        self.wait(now)

    def heartbeat(self, now: float) -> Heartbeat:
        """Return the next heartbeat. It identifies the rank, in case no other follows."""
        since = self.reads_since
        with self._beating:
            # The training thread ends a long wait before it lowers the patience.
            patience = self.reported_patience = self._patience()
            beat = super().heartbeat(now)
        for span in beat.finished:
            if span.activity is Activity.COMPUTING and not span.cold:
                self.usual_wait = span.longest_wait_seconds
        beat = structs.replace(
            beat,
            stack_snapshot=self.identity,
            patience_seconds=patience,
            timeout_seconds=self._timeout(),
            longest_timeout_seconds=self._longest_timeout(),
        )
        if since is None:
            return beat
        # A stream may reach its place by reading past all the samples that the run has used.
        may_seek = beat.current.cold or beat.current.activity is Activity.VALIDATION
        seconds = max(0.0, now - since)
        reading = replace(beat.current, activity=Activity.DATA, own_seconds=seconds, cold=may_seek)
        return structs.replace(beat, current=reading, waiting_seconds=None)


class RankMonitor:
    """A process's heartbeats, injected faults and profiles. Creating it starts the heartbeats.

    `index` returns CUDA's number for the GPU, which changes if the script hides the other GPUs.
    """

    def __init__(
        self, gpu: Gpu, assignment: RankContext, link: AgentLink, index: Callable[[], int]
    ) -> None:
        self._link = link
        self._index = index
        spec = assignment.spec
        self._faults = RankFaults(gpu, assignment, link)
        self._own_time = OwnTime()
        self._profiler = Profiler(spec, link)
        self._locator = Locator(index, spec.health.heartbeat_seconds)
        self._log = RankLog(
            assignment, self._patience, self._timeout, lambda: self._locator.timer.longest_timeout
        )
        self._fault_points: FaultPoints | None = None
        self.follow(gpu, assignment)
        seconds = spec.health.heartbeat_seconds, spec.health.slow_user_code_seconds
        HeartbeatSender(spec.member, link, self._log, *seconds).start(self._examine, spec.clock)

    def receive(self, message: Received) -> None:
        """Handle a message from the node's agent. This runs in the connection's thread."""
        self._faults.receive(message)

    def follow(self, gpu: Gpu, assignment: RankContext) -> None:
        """Report as the rank of a new plan, which is starting."""
        os.environ.update(ENVIRONMENT)
        self.interruption = Interruption()
        self.is_after_training = False
        self._stand_in: Callable[[], None] | None = None
        # One statement, because the heartbeat thread reads them together.
        self._assignment, self._log.identity = assignment, identity_of(assignment)
        self._faults.follow(gpu, assignment)
        self._waits = Waits(self._log.read, self._step_returned)
        self._in_step_since: float | None = None
        self.step = self._next_step = assignment.plan.resume_step
        self._steps_begun = 0
        self._has_nccl_failed = False
        self._caught_up_at = 0.0
        """When the rank was last seen preparing what other ranks may have had ready."""
        self._computed_at = 0.0
        """When the rank last launched the attention of a timed layer."""
        self._activity = Activity.REBUILD
        self.show(Activity.REBUILD)

    def attach(self, await_snapshot_copy: Callable[[], None]) -> None:
        """Hook into Megatron for the current plan."""
        self._fault_points = FaultPoints(self._faults, self.step, await_snapshot_copy)
        hooks.attach(self._fault_points, self._waits)

    def detach(self) -> None:
        """Drop what belongs to the plan that has ended, and report that the rank is idle."""
        self.show(Activity.AWAITING_PLAN)
        self._profiler.plan_ends()
        self._own_time = OwnTime()
        self._locator.stream = None
        self._fault_points = None
        # The callbacks of the old one refer to the plan's objects.
        self.interruption = Interruption()

    def with_faults(self, schedule: Callable[..., Any]) -> Callable[..., Any]:
        """Add fault injection to Megatron's forward-backward function, `schedule`.

        Faults normally fire in `train_step`, which replicas at a reduced TP degree never call. Call
        the returned function with keyword arguments.
        """
        assert self._fault_points is not None
        return self._fault_points.in_schedule(schedule, self.step)

    def time_model(self, chunks: Sequence[nn.Module]) -> None:
        """Instrument the model chunks to measure the speed of the GPU."""

        def timed(work: Callable[[], Any], amount: int) -> Any:
            self._computed_at = time.monotonic()
            if self._faults.is_idle:
                return self._own_time.timed(work, amount)
            work = partial(self._faults.slowed, self.step, work)
            return self._own_time.timed(work, amount, is_slowed=self._faults.slows(self.step))

        self._stand_in = time_attention(chunks, timed)

    def profile(self, step: int) -> None:
        """Start or stop a requested profile, before any kernel of `step` is launched."""
        self._profiler.step_begins(step, self._assignment.plan, self._assignment.rank)

    def show(self, activity: Activity, step: int | None = None) -> None:
        """Report that the training thread begins an activity, and a new step if `step` is given.

        An interrupted rank begins no more work, so this raises Interrupted instead.
        """
        if activity not in _IDLE:
            self.interruption.check()
        # A guest has no optimizer step or vote, so those faults fire when it starts to wait.
        ends_guests_step = activity is Activity.AWAITING_STEP and self._steps_begun > 0
        if ends_guests_step:
            self._faults.fire(FaultPhase.OPTIMIZER, self.step)
        if step is not None:
            # One statement, because the heartbeat thread reads them together.
            self.step, self._next_step, self._steps_begun = step, step + 1, self._steps_begun + 1
            self._locator.stream = current_stream()
            # Megatron may have lowered the timeouts, which the next long wait reads again.
            self._locator.timer.longest_timeout = 0.0
            self._own_time.step_begins()
        now = time.monotonic()
        generation = self._assignment.plan.generation
        self._log.begin(activity, self.step, now, generation=generation, cold=self._is_cold)
        debug_log.debug("step %d: %s", self.step, activity)
        self._activity = activity
        if step is not None:
            self._in_step_since = now
        if step is not None or activity in (Activity.SAVING, Activity.VALIDATION):
            self._report_patience()
        if activity is Activity.RESHARD:
            self._faults.fire(FaultPhase.RESHARD, self.step)
        elif ends_guests_step:
            self._faults.fire(FaultPhase.VOTE, self.step)

    @contextmanager
    def during(self, activity: Activity) -> Iterator[None]:
        """Report an activity, such as saving, in this rank's heartbeats during the `with` block."""
        before = self._activity
        self.show(activity)
        yield
        self.show(before)

    @contextmanager
    def replaying(self) -> Iterator[None]:
        """Give the `with` block Megatron's timeout, since passes without reads show no progress."""
        began, self._in_step_since = self._in_step_since, None
        self._log.note_progress()
        self._report_patience()
        yield
        self._log.note_progress()
        self._in_step_since = began

    def set_after_training(self, is_after: bool) -> None:
        """Report whether the script is doing its own work after Megatron's."""
        self._log.note_progress()
        self.is_after_training = is_after
        self._report_patience()

    def await_end(self) -> NoReturn:
        """Wait for the end of the plan, after a report that makes the controller end it."""
        self.show(Activity.AWAITING_PLAN)
        self.interruption.stand_by()

    def report_draining(self) -> None:
        """Tell the worker when the kernels launched so far have ended. This returns at once.

        That tells a hung GPU from a hung abort, either of which may block the training thread.
        """
        if self._locator.stream is not None:
            drained = self._locator.drain_gpu()
            self._link.send(GpuDraining(is_busy=True))
            drained.add_done_callback(lambda _: self._link.send(GpuDraining(is_busy=False)))

    def own_seconds(self) -> Callable[[], float]:
        """Stop timing the step, and return a function that reads the time for straggler detection.

        Call that function in a background thread. It returns the seconds that this GPU took for an
        operation that is the same in every replica, or 0 if nothing was timed.
        """
        if self._stand_in:
            self._stand_in()
        return self._own_time.step_ends()

    def _step_returned(self) -> None:
        self._log.note_progress()
        began = self._in_step_since
        self._in_step_since = None
        # With very short steps, the extra heartbeats would outnumber the regular ones.
        if began and time.monotonic() - began >= self._assignment.spec.health.heartbeat_seconds:
            self._report_patience()

    @property
    def megatrons_timeout(self) -> float:
        """The present timeout of Megatron's process groups."""
        waits = self._waits
        return waits.timeout_after_first_step if self._steps_begun > 1 else waits.timeout_at_start

    def _timeout(self) -> float:
        """Return the time that the rank's current work may keep others waiting in a collective."""
        excused_until = max(self._caught_up_at, self._locator.everstep_worked_at)
        return self.megatrons_timeout + max(0.0, excused_until - self._log.waits_since)

    def _patience(self) -> float:
        """Return the time that the rank's current work may take, whatever earlier steps took."""
        if self._activity in _IDLE:
            return 0.0
        if self.is_after_training:
            return UNLIMITED_SECONDS
        health = self._assignment.spec.health
        least = patience_after_hangs(health, self.step, self._assignment.megatron.hung_steps)
        seconds = max(least, self.megatrons_timeout, self._locator.timer.longest_timeout)
        if self._activity is Activity.SAVING:
            return max(seconds, health.progress_initial_seconds)
        is_steady = self._in_step_since and self._locator.host_worked_at < self._log.waits_since
        return least if is_steady else seconds

    def _report_patience(self) -> None:
        """Report a change at once, as a write that stalls with the GIL stops the heartbeats."""
        if self._patience() != self._log.reported_patience:
            self._link.send(WorkerHeartbeat(self._log.heartbeat(time.monotonic())))

    @property
    def _is_cold(self) -> bool:
        return self._steps_begun <= COLD_STEPS

    def _report_nccl_error(self) -> None:
        """Report an asynchronous error of NCCL, after which its kernels would wait forever."""
        assignment = self._assignment
        # Once a recovery has begun, its aborts cause such errors.
        if not (self._has_nccl_failed or self.interruption.has_come) and (names := failed_groups()):
            self._has_nccl_failed = True
            detail = f"NCCL reported an error in {names[0]}"
            self._link.send(
                ConnectionLost(
                    assignment.plan.generation, assignment.spec.member, detail, ErrorCause.NCCL
                )
            )

    def _examine(self) -> StackSnapshot:
        """Look into an activity that has lasted since the previous heartbeat."""
        if self._is_moving():
            self._locator.forget_wait()
            # If the rank freezes with the GIL, its worker goes on reporting this (`stand_in`).
            return self._with_position(self._log.identity)
        self._report_nccl_error()
        return self._locate()

    def _is_moving(self) -> bool:
        """Return whether the rank has just read or computed, and is far from its deadline."""
        health = self._assignment.spec.health
        now = time.monotonic()
        since = self._log.waits_since
        if now - max(since, self._computed_at) >= health.heartbeat_seconds:
            return False
        # A rank may also hang in a loop that calls its model.
        deadline = progress_deadline(health, [self._log.usual_wait]).seconds
        return now - since < min(deadline, self.megatrons_timeout) / 2

    def _with_position(self, found: StackSnapshot) -> StackSnapshot:
        is_saving = self._activity is Activity.SAVING
        return replace(
            found,
            step=self.step,
            next_step=self._next_step,
            awaits_step=self._activity is Activity.AWAITING_STEP,
            is_saving=is_saving,
            is_rare=found.is_rare or is_saving,
        )

    def _locate(self) -> StackSnapshot:
        """Capture the training thread's stack for hang diagnosis, from the heartbeat thread.

        Checkpoint saves have no learned deadline, because the speed of a file system varies too
        much.
        """
        health = self._assignment.spec.health
        is_saving = self._activity is Activity.SAVING
        is_unlearned = is_saving or self._is_cold
        least = health.progress_initial_seconds if is_unlearned else health.progress_floor_seconds
        least = min(least, self.megatrons_timeout)
        awaits_step = self._activity is Activity.AWAITING_STEP
        has_lasted = not awaits_step and time.monotonic() - self._log.waits_since > least / 2
        # Until the script uses its GPU, asking for a stream might create the CUDA context.
        uses_gpu = torch.distributed.is_initialized() and torch.cuda.is_initialized()
        if has_lasted and self._locator.stream is None and uses_gpu:
            self._locator.stream = torch.cuda.default_stream(self._index())
        found = self._locator.stack_snapshot(
            self._log.identity,
            self.step,
            is_rare=is_saving,
            is_reading=self._log.reads_since is not None,
            has_lasted=has_lasted,
            is_cold=self._is_cold,
        )
        plan = self._assignment.plan
        if found.is_preparing and (plan.is_in_place or plan.guests):
            self._caught_up_at = time.monotonic()
        return self._with_position(found)
