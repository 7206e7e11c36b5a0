"""Measures for how long snapshots delay this rank's training, without waiting for the GPU.

They delay it twice: the training thread starts a snapshot, and the next optimizer update waits for
its copy. CUDA events time the second delay, since a host that is ahead of its GPU waits for free.

The time in which the training thread queues for a CPU is left out. A busy host makes it queue
whether or not there is a snapshot, often for ten times as long as it takes to start one.
"""

from __future__ import annotations

import io
import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from statistics import fmean

import torch

from everstep.elastic.snapshots.commits import SLOTS
from everstep.trainer.base.host_copies import current_stream

RECENT_SNAPSHOTS = 16
"""The number of snapshots whose delays are averaged. A long interval adds only one to them."""


def _seconds_queued() -> float:
    """Return for how long this thread has waited for a CPU so far, or 0 if Linux does not say."""
    with suppress(OSError), io.FileIO("/proc/thread-self/schedstat") as file:
        return int(file.readall().split()[1]) / 1e9
    return 0.0


class SnapshotCost:
    """The delays of the recent snapshots. Only the training thread calls the methods."""

    def __init__(self) -> None:
        self._snapshots = self._steps = 0
        self._step_seconds = 0.0
        self._start_seconds: float | None = None
        self._delays: deque[tuple[float, torch.cuda.Event, torch.cuda.Event]] = deque()
        self._recent: deque[float] = deque(maxlen=RECENT_SNAPSHOTS)

    @property
    def _is_warm(self) -> bool:
        """Whether the plan is past the steps that allocate buffers and compile kernels."""
        return self._snapshots > SLOTS

    @contextmanager
    def starting(self, *, is_typical: bool = True) -> Iterator[None]:
        """Time the block in which the training thread starts a snapshot, if that `is_typical`."""
        queued = _seconds_queued()
        began = time.perf_counter()
        computed = time.thread_time()
        yield
        computed = time.thread_time() - computed
        elapsed = time.perf_counter() - began
        self._snapshots += 1
        if self._is_warm and is_typical:
            self._start_seconds = max(computed, elapsed - (_seconds_queued() - queued))

    @contextmanager
    def waiting(self) -> Iterator[None]:
        """Time the block that makes the optimizer update wait for the copy."""
        start = self._start_seconds
        self._start_seconds = None
        if start is None or torch.cuda.is_current_stream_capturing():
            yield
            return
        began = torch.cuda.Event(enable_timing=True)
        ended = torch.cuda.Event(enable_timing=True)
        began.record(stream := current_stream())
        yield
        ended.record(stream)
        self._delays.append((start, began, ended))

    def add_step(self, seconds: float) -> None:
        """Count a step, whose time includes the update's wait but no evaluation or save."""
        if self._is_warm:
            self._steps += 1
            self._step_seconds += seconds

    def collect(self) -> float | None:
        """Return one snapshot's mean delay as a fraction of an undelayed step, if it is known."""
        waits = 0.0
        while self._delays and self._delays[0][-1].query():
            start, began, ended = self._delays.popleft()
            wait = began.elapsed_time(ended) / 1000
            waits += wait
            self._recent.append(start + wait)
        steps = self._steps
        undelayed = self._step_seconds - waits
        self._steps = 0
        self._step_seconds = 0.0
        return fmean(self._recent) / (undelayed / steps) if self._recent and undelayed > 0 else None
