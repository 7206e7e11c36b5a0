"""Which workers of a node hang: heartbeats in, signals out.

Pure. The agent reports when a worker process starts and ends, passes on each heartbeat, and asks
`expired` with each look (`look_seconds`). There are four rules, each with its own setting:

    NotReady       it sent no heartbeat since it started
    HeartbeatLost  its heartbeats ceased
    Stopped        the system shows the process as stopped: no need to wait for the generous
                   limit of the rule above
    NoProgress     they arrive, but the training thread is in one activity for too long and does not
                   wait for others

Limits on progress are learned from the spans that the worker finished, see `health.policy`. A cold
span discards them, as the batch split or the layout may have changed. Waiting for data and running
a callback have fixed limits instead. A worker that waits for others is never the culprit: another
one holds it up, perhaps on another node. A node whose workers all wait for too long cannot know
which one; it reports `stalled`, and the controller judges once all nodes do. A guest that awaits
its next step learns no limit: those of the ranks that it waits for decide.

A worker may announce a pause in which it cannot send heartbeats, as for the export of a profile.
Until that is over only `Stopped` applies, and its node is not stalled.

A signal is given once, after which the process is about to be killed. Until it has ended, its node
is not stalled: the failure will release the workers that wait for it.

An agent that was itself held up finds all workers silent, because it did not read. So silence is
not measured in clock time but in *attention*: of the time between two calls of this object, only
as much counts as passes for an agent that is not held up. A held-up agent is late, but reports no
worker for it.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection
from dataclasses import dataclass, field, replace

from everstep.health.classify import HeartbeatLost, NoProgress, NotReady, Signal, Stopped
from everstep.health.events import DeviceId
from everstep.health.hangs import Cause, Hang, StackSnapshot
from everstep.health.heartbeat import RECENT_SPANS, USER_CODE, Activity, Heartbeat, Span
from everstep.health.policy import (
    Deadline,
    LivenessSettings,
    look_seconds,
    overdue_seconds,
    progress_deadline,
    user_code_deadline,
)


@dataclass(frozen=True, slots=True)
class Stalled:
    """All workers of a node wait for others, each longer than it ever should; no failure in itself.

    The fields are those of the worker that has waited longest in the oldest generation, but for
    the whereabouts of all `workers`. It is a guest that awaits a step only if all of them are.
    """

    device: DeviceId
    incarnation: int
    activity: Activity
    step: int
    generation: int
    waiting_seconds: float
    deadline: Deadline
    workers: tuple[StackSnapshot, ...] = ()

    @property
    def awaits_step(self) -> bool:
        """Whether it is the wait of a guest, which lasts as long as any evaluation or save."""
        return self.activity is Activity.AWAITING_STEP


@dataclass(slots=True)
class _Worker:
    """A process under watch. `heard_at`, `stopped_since` and `excused_until` are readings of the
    attention.

    `heard_at` is that of its start until its first heartbeat. `spans` are warm, by activity.
    """

    incarnation: int
    heard_at: float
    stopped_since: float | None = None
    newest: Heartbeat | None = None
    excused_until: float = 0.0
    is_signaled: bool = False
    spans: dict[Activity, deque[Span]] = field(default_factory=dict)

    def learn(self, span: Span) -> None:
        if span.cold:
            self.spans.clear()
        else:
            self.spans.setdefault(span.activity, deque(maxlen=RECENT_SPANS)).append(span)

    def exceeded(
        self,
        settings: LivenessSettings,
        current: Span,
        taken_seconds: float,
        seconds: Callable[[Span], float],
    ) -> Deadline | None:
        """The deadline below `taken_seconds`, from the `seconds` of spans like `current`."""
        if taken_seconds <= settings.progress_floor_seconds:
            # No deadline is below it, and to learn one takes a look at all spans.
            return None
        if current.activity is Activity.AWAITING_STEP:
            # A limit learned from evaluations and saves would delay the report of every hang.
            return Deadline(settings.progress_floor_seconds, "health.progress_floor_seconds")
        if current.activity in USER_CODE:
            # The worker enforces this deadline itself, and is only killed if it fails to.
            deadline = user_code_deadline(settings, current.activity)
            is_late = taken_seconds > deadline.seconds + settings.progress_floor_seconds
            return deadline if is_late else None
        known = () if current.cold else self.spans.get(current.activity, ())
        # An activity has several spans in a step, and a short first one does not predict the rest.
        durations = [seconds(span) for span in known if span.step != current.step]
        deadline = progress_deadline(settings, durations)
        return deadline if taken_seconds > deadline.seconds else None


class Liveness:
    """Watch over the workers of one node. `now` is any monotonic clock, in seconds.

    Each method that takes `now` also counts as attention; `expired` should come after all
    heartbeats that have arrived.
    """

    def __init__(self, settings: LivenessSettings, now: float) -> None:
        self._settings = settings
        self._workers: dict[DeviceId, _Worker] = {}
        self._called_at = now
        self._attention = 0.0

    def started(self, device: DeviceId, incarnation: int, now: float) -> None:
        """Watch this process, in place of an earlier one on its device."""
        self._attend(now)
        self._workers[device] = _Worker(incarnation, heard_at=self._attention)

    def ended(self, device: DeviceId, incarnation: int) -> None:
        """Watch this process no longer."""
        if self._watched(device, incarnation) is not None:
            del self._workers[device]

    def observe(self, heartbeat: Heartbeat, now: float) -> None:
        """A heartbeat arrived. One of a process that is not watched is ignored."""
        self._attend(now)
        worker = self._watched(heartbeat.device, heartbeat.incarnation)
        if worker is None:
            return
        worker.heard_at = self._attention
        worker.stopped_since = None
        worker.newest = heartbeat
        for span in heartbeat.finished:
            worker.learn(span)
        if heartbeat.stack_snapshot is not None and heartbeat.stack_snapshot.is_rare:
            worker.spans.pop(heartbeat.current.activity, None)

    def excuse(self, device: DeviceId, incarnation: int, pause: float, now: float) -> None:
        """The process pauses for up to `pause` times `progress_initial_seconds`; 0: no longer.

        A heartbeat from the end of the pause still shows all of it, so the excuse lasts until later
        ones must have arrived.
        """
        self._attend(now)
        if (worker := self._watched(device, incarnation)) is not None:
            limits = self._settings
            seconds = pause * limits.progress_initial_seconds or limits.heartbeat_timeout_seconds
            worker.excused_until = self._attention + seconds

    def hang_of(self, signal: Signal) -> Hang | None:
        """Where the worker of a signal stands, and who of its node waits; None: it never ran."""
        if isinstance(signal, NotReady):
            return None
        known, is_stuck = self._stack_snapshot(), isinstance(signal, NoProgress)
        own = tuple(each for each in known if each.device == signal.device and is_stuck)
        waiting = (each for each in known if each.wait or each.is_waiting)
        others = tuple(each for each in waiting if each.device != signal.device)
        last = next((e for e in known if e.device == signal.device), StackSnapshot(signal.device))
        cause = Cause.STUCK if is_stuck else Cause.SILENT
        return Hang(
            cause, own or (StackSnapshot(last.device, rank=last.rank, guest=last.guest),), others
        )

    def _stack_snapshot(self) -> tuple[StackSnapshot, ...]:
        newest = (worker.newest for worker in self._workers.values())
        return tuple(each.stack_snapshot for each in newest if each and each.stack_snapshot)

    def expired(self, now: float, stopped: Collection[DeviceId]) -> list[Signal]:
        """The processes that hang. `stopped`: the devices whose processes are in state T."""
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
        """How no worker of this node can continue, by their heartbeats; None: at least one can."""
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
            stalls, key=lambda s: (s.generation, s.awaits_step, -s.waiting_seconds), default=None
        )
        return longest and replace(longest, workers=self._stack_snapshot())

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
        """The signal for a process whose heartbeats are missing."""
        settings, incarnation = self._settings, worker.incarnation
        silent = self._attention - worker.heard_at
        if worker.stopped_since is not None:
            stopped = self._attention - worker.stopped_since
            if stopped >= settings.stopped_timeout_seconds:
                return Stopped(device, incarnation, stopped, silent)
        if worker.newest is None:
            late = silent >= settings.spawn_timeout_seconds
            return NotReady(device, incarnation, silent) if late else None
        if silent < settings.heartbeat_timeout_seconds:
            return None
        last = worker.newest.current
        limit = settings.heartbeat_timeout_seconds
        return HeartbeatLost(device, incarnation, silent, limit, last.activity, last.step)

    def _standstill(self, worker: _Worker) -> Signal | None:
        """The signal for a process whose heartbeats show no progress."""
        newest = worker.newest
        if newest is None or newest.waiting_seconds is not None:
            return None
        current = newest.current
        if current.activity in (Activity.AWAITING_PLAN, Activity.AWAITING_STEP):
            return None
        # Nothing is added for the time since the heartbeat: the activity may have ended by now.
        own = current.own_seconds
        deadline = worker.exceeded(self._settings, current, own, lambda span: span.own_seconds)
        if deadline is None:
            return None
        return NoProgress(
            newest.device, newest.incarnation, current.activity, current.step, own, deadline
        )

    def _stall(self, worker: _Worker, newest: Heartbeat) -> Stalled | None:
        """The stall that this worker is part of, if all others of the node are in one."""
        current, waiting = newest.current, newest.waiting_seconds
        # One that is silent may have gone on since, and its silence has a limit of its own.
        silent = self._attention - worker.heard_at > overdue_seconds(self._settings)
        if waiting is None or silent or self._attention < worker.excused_until:
            return None
        deadline = worker.exceeded(
            self._settings, current, waiting, lambda span: span.longest_wait_seconds
        )
        wait = newest.stack_snapshot.wait if newest.stack_snapshot and current.cold else None
        if deadline is None and wait and wait.limit_seconds and waiting > 0.8 * wait.limit_seconds:
            # Afterwards nobody would know any more who was missing.
            deadline = Deadline(0.8 * wait.limit_seconds, "shortly before the collective's timeout")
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
        )
