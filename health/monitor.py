"""Reads the hardware probes of a node, in one thread for all of them.

Each probe has its interval, and first readings are spread over it. One that is late is read once
and not several times. Files that tell when there is news are waited for, so an error in the kernel
log is known within milliseconds.

A driver may hang, and whoever calls it with it. The agent's event loop looks at the thread now and
then (`check`). If a reading takes longer than `PATIENCE_SECONDS`, another thread goes on with the
other probes, and the slow one is left out until its call returns, if ever. It counts as silent only
after the timeout, as some drivers take many seconds to start.

Signals and changes of a probe's state are handed over by a callback, in the monitor's thread.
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
from everstep.health.probes.base import HardwareProbe, ProbeAbsent
from everstep.health.signals import HardwareSignal, ProbeChange, ProbeState

PATIENCE_SECONDS = 1.0
"""For which the other probes wait for a slow one."""
RETRY_SECONDS = 30.0
"""Until a probe that failed, or that has nothing to read, is read again, at least."""
MOST_WAIT_SECONDS = 60.0


@dataclass(frozen=True, slots=True)
class Observed:
    """What a probe read at one moment."""

    signals: tuple[HardwareSignal, ...]


News = Observed | ProbeChange


@dataclass(slots=True)
class _Watched:
    """A probe, and when it is due; `state` is None until it was read. `since` is when the present
    reading began."""

    probe: HardwareProbe
    due: float
    state: ProbeState | None = None
    since: float = 0.0

    @property
    def file(self) -> int | None:
        """The file to wait for. One that cannot be read may seem to have news all the time."""
        return None if self.state is ProbeState.FAILING else self.probe.fileno()


class Monitor:
    """The probes of a node. `deliver` takes what is new; a reading may take `timeout_seconds`."""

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
            _Watched(probe, now + probe.seconds * place / max(1, len(probes)))
            for place, probe in enumerate(probes)
        ]
        self._lock = threading.Lock()
        self._is_over = False
        self._woken, self._wakes = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        # The thread that reads, what it reads, and what others still wait for.
        self._thread: threading.Thread | None = None
        self._reading: _Watched | None = None
        self._slow: list[_Watched] = []

    def start(self) -> None:
        """Begin to read."""
        self._thread = threading.Thread(target=self._run, name="health monitor", daemon=True)
        self._thread.start()

    def check(self) -> None:
        """Find out whether a reading hangs; then the others go on without it."""
        now = self._clock()
        with self._lock:
            if self._is_over:
                return
            slow = self._reading
            if slow is not None and now - slow.since >= PATIENCE_SECONDS:
                self._reading = None
                self._slow.append(slow)
                self._watched = [each for each in self._watched if each is not slow]
                self.start()
            silent = [each for each in self._slow if now - each.since >= self._timeout_seconds]
        for each in silent:
            if each.state is not ProbeState.FAILING:
                reason = f"it has not answered for {duration(now - each.since)}"
                self._change(each, ProbeState.FAILING, reason)
                if signals := tuple(each.probe.silent()):
                    self._deliver(Observed(signals))

    def close(self) -> None:
        """End the thread as soon as it is not reading; nobody waits for it, as it may hang."""
        # In this order, as the thread closes the pipe once all is over.
        os.write(self._wakes, b".")
        self._is_over = True

    def join(self, timeout_seconds: float) -> bool:
        """Wait for the thread to end; returns whether it has."""
        assert self._thread is not None, "it was started"
        self._thread.join(timeout_seconds)
        return not self._thread.is_alive()

    # In the monitor's thread.

    def _run(self) -> None:
        while self._read_due():
            continue
        if self._thread is not threading.current_thread():
            # Another one took over while this one hung.
            return
        for each in self._watched:
            with suppress(Exception):
                # A driver that is gone refuses that too.
                each.probe.close()
        os.close(self._woken)
        os.close(self._wakes)

    def _read_due(self) -> bool:
        """Wait until a probe is due, and read those that are; False when all is over."""
        due = min((each.due for each in self._watched), default=math.inf)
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
        """Wait for news, but not longer than that; returns the files that have some."""
        poll = select.poll()
        for file in (self._woken, *(each.file for each in self._watched)):
            if file is not None:
                poll.register(file, select.POLLIN)
        timeout = min(max(seconds, 0.0), MOST_WAIT_SECONDS)
        return {file for file, _ in poll.poll(math.ceil(timeout * 1000))}

    def _read(self, watched: _Watched) -> None:
        began = self._clock()
        with self._lock:
            watched.since = began
            self._reading = watched
        signals: list[HardwareSignal] = []
        state, reason, pause = ProbeState.WELL, "", watched.probe.seconds
        try:
            # What it says before it fails counts.
            for signal in watched.probe.read(began):
                signals.append(signal)
        except ProbeAbsent as error:
            state, reason = ProbeState.ABSENT, str(error)
            pause = max(pause, RETRY_SECONDS)
        except Exception as error:
            # Whatever a driver or a check of the user raises says nothing about the devices.
            state, reason = ProbeState.FAILING, gist(str(error)) or type(error).__name__
            pause = max(pause, RETRY_SECONDS)
        watched.due = self._clock() + pause
        with self._lock:
            if self._reading is watched:
                self._reading = None
            else:
                # It was slow, and comes back now.
                self._slow = [each for each in self._slow if each is not watched]
                self._watched = [*self._watched, watched]
        self._change(watched, state, reason)
        if signals:
            self._deliver(Observed(tuple(signals)))

    def _change(self, watched: _Watched, state: ProbeState, reason: str) -> None:
        if watched.state is not state:
            watched.state = state
            self._deliver(ProbeChange(watched.probe.name, state, reason))
