"""Clocks that measure a rank's compute time, excluding its waits for other ranks.

On a CPU the clock is the thread's CPU time, so other programs on the same core add nothing. On a
GPU it is the time between CUDA events recorded around each wait. The events are read once they are
complete, so the clock never synchronizes the GPU.
"""

from __future__ import annotations

import time
from typing import Any

import torch

from everstep.ntp.common.gpu_sleep import cycles_per_millisecond


class WorkClock:
    """The compute clock of a CPU. It runs from `begin` to `end`, except from `pause` to `resume`.

    `slowed` is the factor by which an injected fault stretches all work.
    """

    def __init__(self) -> None:
        self.slowed = 1.0
        self._runs = False
        self._timestamps: list[Any] = []

    def begin(self) -> None:
        """Start the clock at the beginning of the forward and backward passes."""
        self._timestamps, self._runs = [], True
        self.resume()

    def pause(self) -> None:
        """Pause the clock for a wait for other ranks."""
        if self._runs:
            if self.slowed > 1.0:
                self._stretch()
            self._timestamps.append(self._timestamp())

    def resume(self) -> None:
        """Resume the clock after a wait."""
        if self._runs:
            self._timestamps.append(self._timestamp())

    def end(self) -> None:
        """Stop the clock, because the backward pass has finished or was abandoned."""
        self.pause()
        self._runs = False

    def seconds(self) -> float:
        """Return the compute seconds of the last forward and backward passes, or 0 if unknown."""
        return float(sum(self._timestamps[1::2]) - sum(self._timestamps[::2]))

    def elapsed(self) -> float:
        """Return the seconds of the last finished forward and backward passes, including waits.

        On a CPU the result is 0.
        """
        return 0.0

    def _timestamp(self) -> Any:
        return time.thread_time()

    def _stretch(self) -> None:
        since = self._timestamps[-1]
        until = since + (self._timestamp() - since) * self.slowed
        while self._timestamp() < until:
            pass


class CudaWorkClock(WorkClock):
    """The compute clock of the current GPU."""

    def __init__(self) -> None:
        super().__init__()
        self._events: list[torch.cuda.Event] = []
        # Milliseconds between the waits of the last run at full speed.
        self._usual: list[float] = []
        self._cycles = 0.0

    def seconds(self) -> float:
        """Return the compute seconds of the last forward and backward passes.

        The result is 0 if the GPU has not finished them.
        """
        timestamps = self._timestamps
        if not timestamps or not timestamps[-1].query():
            return 0.0
        spans = list(map(torch.cuda.Event.elapsed_time, timestamps[::2], timestamps[1::2]))
        if self.slowed == 1.0:
            self._usual = spans
        return float(sum(spans)) / 1e3

    def elapsed(self) -> float:
        """Return the seconds of the last forward and backward passes, including waits.

        The GPU must have finished these passes.
        """
        return float(self._timestamps[0].elapsed_time(self._timestamps[-1])) / 1e3

    def _timestamp(self) -> torch.cuda.Event:
        if len(self._timestamps) == len(self._events):
            self._events.append(torch.cuda.Event(enable_timing=True))
        (event := self._events[len(self._timestamps)]).record()
        return event

    def _stretch(self) -> None:
        if self._usual:
            self._cycles = self._cycles or cycles_per_millisecond()
            usual = self._usual[len(self._timestamps) // 2 % len(self._usual)]
            torch.cuda._sleep(int(usual * (self.slowed - 1.0) * self._cycles))
