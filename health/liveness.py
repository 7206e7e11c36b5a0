"""Hang detection for a node's workers, which turns heartbeats into signals.

This module is pure. The agent reports when a worker process starts and ends, passes on each
heartbeat, and calls `expired` every `look_seconds`. There are four signals, each with its own
timeout setting:

    NotReady       The worker has sent no heartbeat since it started.
    HeartbeatLost  The worker's heartbeats have stopped.
    Stopped        The operating system shows the process as stopped, so there is no need to wait
                   for the longer heartbeat timeout.
    NoProgress     Heartbeats arrive, but the training thread has spent too long in one activity
                   without waiting for others.

Progress deadlines are learned from the worker's finished spans (see `health.policy`). A span in or
right after a recovery discards what was learned, because the batch split or the layout may have
changed. Waiting for data has a fixed deadline instead, except where a loader may have to seek.

A waiting worker is never blamed, because another worker is blocking it, perhaps on another node. If
all workers of a node wait too long, the node cannot know the cause. It reports `stalled`, and the
controller decides once all nodes have done so. A reduced-TP guest replica that awaits its next step
learns no deadline, because the deadlines of the ranks that it waits for decide.

A rank may have a deadline far beyond Megatron's timeout, for example at a start.
Between the two its stall is *tentative*, and counts only if a collective has timed out on any node.

A worker may announce a pause in which it cannot send heartbeats, for example to export a profile.
During the pause only `Stopped` applies, and the node does not count as stalled.

While storage holds up a worker, its deadlines keep beginning anew. So do those of all workers while
the controller says that storage holds up the job (`elastic.controller.hangs.hung_storage`).

Each signal is given once, and the process is then about to be killed. Until it has ended, its node
does not count as stalled, because the failure will release the workers that wait for it.

An agent that was itself delayed would find all workers silent, because it did not read their
heartbeats. Silence is therefore measured in *attention* instead of clock time. Attention counts the
time between two calls of this object only up to the interval of an agent that runs normally. A
delayed agent detects hangs later, but never blames a worker for its own delay.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Collection
from dataclasses import dataclass, field, replace

from everstep.health.classify import HeartbeatLost, NoProgress, NotReady, Signal, Stopped
from everstep.health.events import DeviceId
from everstep.health.hangs import Cause, Hang, StackSnapshot
from everstep.health.heartbeat import (
    DEFAULT_TIMEOUT_SECONDS,
    RECENT_SPANS,
    UNLIMITED_SECONDS,
    Activity,
    Heartbeat,
    Span,
)
from everstep.health.policy import (
    STORAGE_LOOKS,
    Deadline,
    LivenessSettings,
    look_seconds,
    overdue_seconds,
    progress_deadline,
    storage_look_seconds,
)


@dataclass(frozen=True, slots=True)
class Stalled:
    """The report that all workers of a node have waited too long. This alone is not a failure.

    `workers` has the stack traces of all workers. The other fields describe one worker: among those
    with the lowest `generation`, one whose collective has timed out, or else the one that has
    waited longest. A rank of a reduced-TP replica that is idle between steps is chosen only if
    there is no other worker.
    """

    device: DeviceId
    incarnation: int
    activity: Activity
    step: int
    generation: int
    waiting_seconds: float
    deadline: Deadline
    workers: tuple[StackSnapshot, ...] = ()
    has_timed_out: bool = False
    """Whether the worker's collective has outlasted the timeout of its process group."""
    is_tentative: bool = False
    """Whether some worker of the node still has time, unless a collective has timed out."""

    @property
    def gist(self) -> object:
        """The part of the report whose changes the controller must learn at once."""
        # Ranks may still move in a tentative stall, and old stacks would blame the wrong one.
        moving = self.workers if self.is_tentative else ()
        states = [(rank.is_waiting, rank.is_preparing) for rank in moving]
        return self.generation, self.has_timed_out, self.is_tentative, states

    @property
    def awaits_step(self) -> bool:
        """Whether the stalled worker is a reduced-TP guest rank that waits for its next step.

        That wait may last for a whole checkpoint save or evaluation.
        """
        return self.activity is Activity.AWAITING_STEP


@dataclass(slots=True)
class _Worker:
    """The hang detector's record of a worker. Its times exclude the detector's own delays."""

    incarnation: int
    heard_at: float
    """The time of the last heartbeat, or of the process's start before the first one."""
    stopped_since: float | None = None
    newest: Heartbeat | None = None
    excused_until: float = 0.0
    held_at: float = -math.inf
    """When storage last held up this worker, or one that it may wait for."""
    is_span_held: bool = False
    has_background_wait: bool = False
    """Whether it has made progress while one of its threads waits for storage, as a logger may."""
    is_signaled: bool = False
    spans: dict[Activity, deque[Span]] = field(default_factory=dict)
    """The recent periods of each activity, except in a recovery and the first step after one."""

    def learn(self, span: Span) -> None:
        if span.cold:
            self.spans.clear()
        elif not self.is_span_held or span.activity not in self.spans:
            self.spans.setdefault(span.activity, deque(maxlen=RECENT_SPANS)).append(span)
        # A deadline that was learned from a wait for storage would delay finding the next hang.
        self.is_span_held = False

    def exceeded(
        self,
        settings: LivenessSettings,
        current: Span,
        taken_seconds: float,
        seconds: Callable[[Span], float],
    ) -> Deadline | None:
        """Return the time limit that the worker's `current` activity has exceeded, or None.

        The activity has taken `taken_seconds` so far. The limit is learned from the same activity
        in earlier steps, and the function `seconds` returns the duration of each earlier
        occurrence. It is no shorter than the patience that the worker asks for.
        """
        patience = self.newest.patience_seconds if self.newest else 0.0
        if taken_seconds <= patience:
            return None
        if taken_seconds <= settings.progress_floor_seconds:
            # No deadline is below the floor, and computing one has to scan all spans.
            return None
        if current.activity is Activity.AWAITING_STEP:
            # A limit learned from evaluations and saves would delay the report of every hang.
            return Deadline(settings.progress_floor_seconds, "health.progress_floor_seconds")
        known = () if current.cold else self.spans.get(current.activity, ())
        # An activity has several spans in a step, and a short first one does not predict the rest.
        durations = [seconds(span) for span in known if span.step != current.step]
        deadline = progress_deadline(settings, durations)
        if current.activity is Activity.DATA:
            # It is never learned, as a data set may be fast for days and then open a new shard.
            if taken_seconds <= settings.data_timeout_seconds + settings.progress_floor_seconds:
                return None
            if not current.cold or deadline.seconds < settings.data_timeout_seconds:
                deadline = Deadline(settings.data_timeout_seconds, "health.data_timeout_seconds")
        if deadline.seconds < patience:
            return Deadline(patience, self._basis_of(patience, settings))
        return deadline if taken_seconds > deadline.seconds else None

    def _basis_of(self, patience: float, settings: LivenessSettings) -> str:
        assert self.newest is not None
        if patience == settings.heartbeat_timeout_seconds:
            return "health.heartbeat_timeout_seconds"
        timeout = max(self.newest.timeout_seconds, self.newest.longest_timeout_seconds)
        if timeout and patience > max(timeout, settings.progress_initial_seconds):
            return "raised after earlier hangs"
        return "--distributed-timeout-minutes, outside a steady step"


class Liveness:
    """The hang detector for one node's workers. `now` is the time of any monotonic clock.

    Time for which the detector's own process was delayed does not count toward a worker's timeouts.
    Pass all heartbeats that have arrived to `observe` before calling `expired`.
    """

    def __init__(self, settings: LivenessSettings, now: float) -> None:
        self._settings = settings
        self._workers: dict[DeviceId, _Worker] = {}
        self._called_at = now
        self._attention = 0.0
        self._job_held_at = -math.inf
        self._timeout_seconds = DEFAULT_TIMEOUT_SECONDS

    def started(self, device: DeviceId, incarnation: int, now: float) -> None:
        """Start monitoring a process, in place of any earlier one on its device."""
        self._attend(now)
        self._workers[device] = _Worker(incarnation, heard_at=self._attention)

    def ended(self, device: DeviceId, incarnation: int) -> None:
        """Stop monitoring a process."""
        if self._watched(device, incarnation) is not None:
            del self._workers[device]

    def observe(self, heartbeat: Heartbeat, now: float) -> None:
        """Record a heartbeat, unless it comes from a process that is not monitored."""
        self._attend(now)
        worker = self._watched(heartbeat.device, heartbeat.incarnation)
        if worker is None:
            return
        worker.heard_at = self._attention
        worker.stopped_since = None
        worker.newest = heartbeat
        self._timeout_seconds = heartbeat.timeout_seconds or self._timeout_seconds
        for span in heartbeat.finished:
            worker.learn(span)
        if heartbeat.stack_snapshot is not None and heartbeat.stack_snapshot.is_rare:
            worker.spans.pop(heartbeat.current.activity, None)

    def excuse(self, device: DeviceId, incarnation: int, pause: float, now: float) -> None:
        """Suspend hang detection for a worker that has announced a pause in its heartbeats.

        The suspension lasts `pause` times the setting `progress_initial_seconds`. A `pause` of 0
        resumes the detection after one more heartbeat timeout. That delay is needed because a
        heartbeat sent at the end of the pause still reports a long time without progress.
        """
        self._attend(now)
        if (worker := self._watched(device, incarnation)) is not None:
            limits = self._settings
            seconds = pause * limits.progress_initial_seconds or limits.heartbeat_timeout_seconds
            worker.excused_until = self._attention + seconds

    def still(self) -> set[DeviceId]:
        """Return the workers that have shown no progress since the last look at the storage."""
        seconds = storage_look_seconds(self._settings)
        return {it for it, worker in self._workers.items() if self._still_for(worker) >= seconds}

    def _still_for(self, worker: _Worker) -> float:
        beat = worker.newest
        if beat is None or beat.current.activity is Activity.AWAITING_PLAN:
            return math.inf
        taken = beat.current.own_seconds if beat.waiting_seconds is None else beat.waiting_seconds
        return taken + self._attention - worker.heard_at

    def hold(self, hanging: Collection[DeviceId | None]) -> list[DeviceId]:
        """Excuse and return the workers that storage holds up.

        `hanging` has those with a thread that waits for it, and None for the node's other
        processes, on which a worker depends until it is ready.
        """
        held = []
        still = self.still()
        for device, worker in self._workers.items():
            has_moved = worker.has_background_wait or device not in still
            worker.has_background_wait = device in hanging and has_moved
            if device not in still or (worker.has_background_wait and self._is_steady(worker)):
                continue
            if device in hanging or (None in hanging and worker.newest is None):
                self._hold(worker)
                held.append(device)
        return held

    def _is_steady(self, worker: _Worker) -> bool:
        """Return whether a rank says that it is in a step, and neither reads nor uses its host."""
        beat = worker.newest
        if beat is None or self._attention - worker.heard_at > overdue_seconds(self._settings):
            return False
        is_idle = beat.current.activity is Activity.AWAITING_PLAN
        is_reading = beat.waiting_seconds is None
        return not (is_idle or is_reading or beat.current.cold or beat.patience_seconds)

    def hold_all(self) -> None:
        """Excuse all workers, because storage holds up one somewhere in the job."""
        self._job_held_at = self._attention
        for worker in self._workers.values():
            self._hold(worker)

    def _hold(self, worker: _Worker) -> None:
        worker.held_at = self._attention
        worker.is_span_held = True

    @property
    def moves_despite_storage(self) -> bool:
        """Whether a worker makes progress, although the job is said to be held up."""
        seconds = storage_look_seconds(self._settings)
        if self._attention > self._job_held_at + STORAGE_LOOKS * seconds:
            return False
        return any(self._still_for(worker) < 2 * seconds for worker in self._workers.values())

    @property
    def collective_timeout(self) -> float:
        """The time for which this node's ranks could keep the others waiting under torchrun."""
        beats = [worker.newest for worker in self._workers.values() if worker.newest]
        if any(beat.patience_seconds >= UNLIMITED_SECONDS for beat in beats):
            return UNLIMITED_SECONDS
        return max([self._timeout_seconds, *(beat.longest_timeout_seconds for beat in beats)])

    def last_step(self, device: DeviceId, incarnation: int) -> int | None:
        """Return the step that a process was in at its last heartbeat, if it has sent one."""
        worker = self._watched(device, incarnation)
        return worker.newest.current.step if worker and worker.newest else None

    def hang_of(self, signal: Signal) -> Hang | None:
        """Return a diagnosis for the hung worker that `signal` names, or None if it never ran.

        The diagnosis also lists the other workers of the node that are waiting.
        """
        if isinstance(signal, NotReady):
            return None
        known = self._stack_snapshot()
        is_stuck = isinstance(signal, NoProgress)
        own = tuple(snapshot for snapshot in known if snapshot.device == signal.device and is_stuck)
        waiting = (snapshot for snapshot in known if snapshot.is_waiting)
        others = tuple(snapshot for snapshot in waiting if snapshot.device != signal.device)
        last = next((e for e in known if e.device == signal.device), StackSnapshot(signal.device))
        cause = Cause.STUCK if is_stuck else Cause.SILENT
        return Hang(
            cause, own or (StackSnapshot(last.device, rank=last.rank, guest=last.guest),), others
        )

    def _stack_snapshot(self) -> tuple[StackSnapshot, ...]:
        newest = (worker.newest for worker in self._workers.values())
        return tuple(beat.stack_snapshot for beat in newest if beat and beat.stack_snapshot)

    def expired(self, now: float, stopped: Collection[DeviceId]) -> list[Signal]:
        """Return a signal for each newly hung process.

        `stopped` has the devices whose process the operating system shows as stopped (state T).
        """
        self._attend(now)
        found = []
        for device, worker in self._workers.items():
            if worker.is_signaled:
                continue
            self._note_state(worker, device in stopped)
            signal = self._silence(device, worker) or self._standstill(worker)
            is_excused = self._attention < worker.excused_until and not isinstance(signal, Stopped)
            if signal is not None and not is_excused:
                worker.is_signaled = True
                found.append(signal)
        return found

    def stalled(self) -> Stalled | None:
        """Return a report if heartbeats show that no worker of this node can continue, or None."""
        workers = self._workers.values()
        verdicts = [
            self._stall(worker, worker.newest)
            for worker in workers
            if worker.newest is not None
            and worker.newest.current.activity is not Activity.AWAITING_PLAN
        ]
        stalls = [verdict for verdict in verdicts if verdict is not None]
        if len(stalls) < len(verdicts) or any(worker.is_signaled for worker in workers):
            return None
        longest = min(
            stalls,
            key=lambda s: (s.generation, s.awaits_step, not s.has_timed_out, -s.waiting_seconds),
            default=None,
        )
        is_tentative = any(stall.is_tentative for stall in stalls)
        return longest and replace(
            longest, workers=self._stack_snapshot(), is_tentative=is_tentative
        )

    def _attend(self, now: float) -> None:
        self._attention += min(now - self._called_at, 2 * look_seconds(self._settings))
        self._called_at = now

    def _watched(self, device: DeviceId, incarnation: int) -> _Worker | None:
        worker = self._workers.get(device)
        return worker if worker is not None and worker.incarnation == incarnation else None

    def _note_state(self, worker: _Worker, stopped: bool) -> None:
        if not stopped:
            worker.stopped_since = None
        elif worker.stopped_since is None:
            worker.stopped_since = self._attention

    def _silence(self, device: DeviceId, worker: _Worker) -> Signal | None:
        """Return a hang signal if a worker has been stopped or without heartbeats for too long."""
        settings = self._settings
        incarnation = worker.incarnation
        silent = self._attention - max(worker.heard_at, worker.held_at)
        if worker.stopped_since is not None:
            stopped = self._attention - worker.stopped_since
            if stopped >= settings.stopped_timeout_seconds:
                return Stopped(device, incarnation, stopped, silent)
        if worker.newest is None:
            late = silent >= settings.spawn_timeout_seconds
            return NotReady(device, incarnation, silent) if late else None
        limit = max(settings.heartbeat_timeout_seconds, worker.newest.patience_seconds)
        if silent < limit:
            return None
        last = worker.newest.current
        return HeartbeatLost(device, incarnation, silent, limit, last.activity, last.step)

    def _standstill(self, worker: _Worker) -> Signal | None:
        """Return NoProgress if a worker's heartbeats show it stuck in its own work, else None."""
        newest = worker.newest
        if newest is None or newest.waiting_seconds is not None:
            return None
        current = newest.current
        if current.activity in (Activity.AWAITING_PLAN, Activity.AWAITING_STEP):
            return None
        # Nothing is added for the time since the heartbeat: the activity may have ended by now.
        own = min(current.own_seconds, self._attention - worker.held_at)
        deadline = worker.exceeded(self._settings, current, own, lambda span: span.own_seconds)
        if deadline is None:
            return None
        return NoProgress(
            newest.device, newest.incarnation, current.activity, current.step, own, deadline
        )

    def _stall(self, worker: _Worker, newest: Heartbeat) -> Stalled | None:
        """Return this worker's stall report if it has waited too long, else None."""
        current = newest.current
        waiting = newest.waiting_seconds
        # A silent worker may have continued since, and its silence has a separate timeout.
        silent = self._attention - worker.heard_at > overdue_seconds(self._settings)
        if waiting is None or silent or self._attention < worker.excused_until:
            return None
        waiting = min(waiting, self._attention - worker.held_at)
        deadline = worker.exceeded(
            self._settings, current, waiting, lambda span: span.longest_wait_seconds
        )
        is_tentative = deadline is None
        exceeded = 0.0
        if 0 < newest.timeout_seconds < waiting and waiting > self._settings.progress_floor_seconds:
            exceeded = newest.stack_snapshot.exceeded_timeout if newest.stack_snapshot else 0.0
            basis = "the timeout of its process group, as from --distributed-timeout-minutes"
            deadline = deadline or Deadline(exceeded or newest.timeout_seconds, basis)
        if deadline is None:
            return None
        return Stalled(
            device=newest.device,
            incarnation=newest.incarnation,
            activity=current.activity,
            step=current.step,
            generation=current.generation,
            waiting_seconds=waiting,
            deadline=deadline,
            has_timed_out=exceeded > 0,
            is_tentative=is_tentative,
        )
