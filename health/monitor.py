"""The monitor that reads all hardware probes of a node in one thread.

Each probe has its own interval, and the first readings are staggered. An overdue probe is read once
and does not catch up. The monitor also waits on the files of probes that signal new data, so it
sees an error in the kernel log within milliseconds.

A driver may hang, and its caller with it. The agent's event loop therefore checks the thread
periodically (`check`). If a reading takes longer than `PATIENCE_SECONDS`, a new thread continues
with the other probes, and the slow probe is skipped until its call returns. The probe counts as
unresponsive only after the timeout, because some drivers take many seconds to start.

A callback receives signals and changes of a probe's state, in the monitor's thread.
"""

from __future__ import annotations

import math
import os
import select
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass

from everstep.health.formatting import duration, gist
from everstep.health.hardware_probe import HardwareProbe, ProbeAbsent
from everstep.health.signals import HardwareSignal, ProbeChange, ProbeState

PATIENCE_SECONDS = 1.0
"""The time for which a slow hardware probe may delay the other probes."""
RETRY_SECONDS = 30.0
"""The minimum time before a failing or absent hardware probe is read again."""
MAX_WAIT_SECONDS = 60.0


@dataclass(frozen=True, slots=True)
class Observed:
    """The hardware signals that a probe read at one moment."""

    signals: tuple[HardwareSignal, ...]


News = Observed | ProbeChange


@dataclass(slots=True)
class _Watched:
    """A probe and the time at which its next reading is `due`.

    `state` is None before the first reading. `since` is the start time of the current reading.
    """

    probe: HardwareProbe
    due: float
    state: ProbeState | None = None
    since: float = 0.0

    @property
    def file(self) -> int | None:
        """The file descriptor to wait on for new data.

        A failing probe has none, because its file may always be readable.
        """
        return None if self.state is ProbeState.FAILING else self.probe.fileno()


class Monitor:
    """The reader of a node's hardware probes, with timeouts. `deliver` gets the results."""

    def __init__(
        self,
        probes: Sequence[HardwareProbe],
        timeout_seconds: float,
        deliver: Callable[[News], None],
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._timeout_seconds = timeout_seconds
        self._deliver = deliver
        self._clock = clock
        now = clock()
        self._watched = [
            _Watched(probe, now + probe.seconds * index / max(1, len(probes)))
            for index, probe in enumerate(probes)
        ]
        self._lock = threading.Lock()
        self._is_over = False
        self._woken, self._wakes = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        # The active thread, the probe that it is reading, and the probes stuck in older threads.
        self._thread: threading.Thread | None = None
        self._reading: _Watched | None = None
        self._slow: list[_Watched] = []

    def start(self) -> None:
        """Start a thread that reads the probes."""
        self._thread = threading.Thread(target=self._run, name="health monitor", daemon=True)
        self._thread.start()

    def check(self) -> None:
        """Detect a reading that hangs, and continue with the other probes in a new thread."""
        now = self._clock()
        with self._lock:
            if self._is_over:
                return
            slow = self._reading
            if slow is not None and now - slow.since >= PATIENCE_SECONDS:
                self._reading = None
                self._slow.append(slow)
                self._watched = [watched for watched in self._watched if watched is not slow]
                self.start()
            silent = [
                watched for watched in self._slow if now - watched.since >= self._timeout_seconds
            ]
        for watched in silent:
            if watched.state is not ProbeState.FAILING:
                reason = f"The probe has not responded for {duration(now - watched.since)}."
                self._change(watched, ProbeState.FAILING, reason)
                if signals := tuple(watched.probe.silent()):
                    self._deliver(Observed(signals))

    def close(self) -> None:
        """Tell the thread to end after its current probe reading.

        This method does not wait, because the reading may hang.
        """
        # Write first, because the thread closes the pipe once `_is_over` is set.
        os.write(self._wakes, b".")
        self._is_over = True

    def join(self, timeout_seconds: float) -> bool:
        """Wait for the thread to end, and return whether it has ended."""
        assert self._thread is not None, "start comes before join"
        self._thread.join(timeout_seconds)
        return not self._thread.is_alive()

    # The following methods run in the monitor's thread.

    def _run(self) -> None:
        while self._read_due():
            continue
        if self._thread is not threading.current_thread():
            # Another thread took over while this one hung.
            return
        for watched in self._watched:
            with suppress(Exception):
                # Closing fails too if the driver is gone.
                watched.probe.close()
        os.close(self._woken)
        os.close(self._wakes)

    def _read_due(self) -> bool:
        """Wait until a probe is due, and read all due probes. Return False if the thread must
        end."""
        due = min((watched.due for watched in self._watched), default=math.inf)
        ready = self._wait(due - self._clock())
        for watched in list(self._watched):
            if self._is_over:
                return False
            if watched.due <= self._clock() or watched.file in ready:
                self._read(watched)
                if self._thread is not threading.current_thread():
                    return False
        return not self._is_over

    def _wait(self, seconds: float) -> set[int | None]:
        """Wait up to `seconds` for new data, and return the file descriptors that have some."""
        poll = select.poll()
        for file in (self._woken, *(watched.file for watched in self._watched)):
            if file is not None:
                poll.register(file, select.POLLIN)
        timeout = min(max(seconds, 0.0), MAX_WAIT_SECONDS)
        return {file for file, _ in poll.poll(math.ceil(timeout * 1000))}

    def _read(self, watched: _Watched) -> None:
        began = self._clock()
        with self._lock:
            watched.since = began
            self._reading = watched
        signals: list[HardwareSignal] = []
        state = ProbeState.HEALTHY
        reason = ""
        pause = watched.probe.seconds
        try:
            # Signals that the probe yields before it fails still count.
            for signal in watched.probe.read(began):
                signals.append(signal)
        except ProbeAbsent as error:
            state = ProbeState.ABSENT
            reason = str(error)
            pause = max(pause, RETRY_SECONDS)
        except Exception as error:
            # An exception from a driver or a user's check says nothing about the devices.
            state = ProbeState.FAILING
            reason = gist(str(error)) or type(error).__name__
            pause = max(pause, RETRY_SECONDS)
        watched.due = self._clock() + pause
        with self._lock:
            if self._reading is watched:
                self._reading = None
            else:
                # The probe was set aside as slow, and has now returned.
                self._slow = [other for other in self._slow if other is not watched]
                self._watched = [*self._watched, watched]
        self._change(watched, state, reason)
        if signals:
            self._deliver(Observed(tuple(signals)))

    def _change(self, watched: _Watched, state: ProbeState, reason: str) -> None:
        if watched.state is not state:
            watched.state = state
            self._deliver(ProbeChange(watched.probe.name, state, reason))
