"""Reads the samples of the next steps while the present one computes.

A worker opens and reads all of its data sets in one thread, as torch's DataLoader does. So a data
set may seek in a file that it shares with another one, or use the global random generators.
"""

from __future__ import annotations

import sys
import threading
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import AbstractContextManager, nullcontext
from types import TracebackType
from typing import Any, TypeVar

from everstep.health.formatting import duration
from everstep.trainer.data.sample import Sample
from everstep.trainer.data.samples import Samples

FIRST_RETRY_SECONDS = 0.5
Result = TypeVar("Result")
Request = tuple[int, tuple[int, ...]]
"""A data step, and the indices of samples in its batch."""


class DataThread:
    """The thread in which a worker's data sets live. The training thread calls these methods.

    That thread waits for at most `timeout_seconds`, and does so within `waiting()`.
    """

    def __init__(
        self,
        timeout_seconds: float = threading.TIMEOUT_MAX,
        waiting: Callable[[], AbstractContextManager[None]] = nullcontext,
    ) -> None:
        self._executor = ThreadPoolExecutor(1, "data")
        self._newest: Future[Any] = self._executor.submit(threading.get_ident)
        self._ident: int = self._newest.result()
        self._overdue: Future[Any] | None = None
        self._timeout_seconds, self._waiting = timeout_seconds, waiting
        self._waited_seconds = 0.0

    def submit(self, function: Callable[..., Result], *arguments: Any) -> Future[Result]:
        """Have `function` called after all that was submitted before."""
        self._newest = self._executor.submit(function, *arguments)
        return self._newest

    def open(self, function: Callable[[], Result]) -> Result:
        """Call what opens the data sets in this thread, as SQLite needs. If it installs a signal
        handler, which Python allows only in the main thread, it is called there instead."""
        try:
            return self.submit(function).result()
        except ValueError as error:
            if "only works in main thread" not in str(error):
                raise
        return function()

    def result(self, future: Future[Result]) -> Result:
        """Wait for a result. Raises what the function raised, or a TimeoutError whose traceback
        shows where the thread is stuck."""
        if not self._await(future):
            late = TimeoutError(
                f"the data set did not answer within {duration(self._timeout_seconds)}; if it "
                "needs longer, raise health.data_timeout_seconds"
            )
            raise late.with_traceback(self._stack())
        return future.result()

    def await_idle(self) -> None:
        """Wait until nothing is being read, unless the thread is stuck."""
        # What was submitted before a cancelled call may still run.
        self._await(self.submit(int) if self._newest.cancelled() else self._newest)

    def take_seconds(self) -> float:
        """How long the training thread has waited since this was called last."""
        seconds, self._waited_seconds = self._waited_seconds, 0.0
        return seconds

    def _await(self, future: Future[Any]) -> bool:
        # A thread that is still stuck is not given a second timeout.
        if future.done() or (self._overdue is not None and not self._overdue.done()):
            return future.done()
        began = time.perf_counter()
        with self._waiting():
            if wait([future], self._timeout_seconds).not_done:
                self._overdue = self._executor.submit(int)
        self._waited_seconds += time.perf_counter() - began
        return future.done()

    def _stack(self) -> TracebackType | None:
        frame, stack = sys._current_frames().get(self._ident), None
        while frame is not None:
            stack = TracebackType(stack, frame, frame.f_lasti, frame.f_lineno)
            frame = frame.f_back
        return stack


class ReadAhead:
    """Reads from `samples`, in the data `thread`, what the training thread will ask for next.

    A read that raises OSError is retried for `retry_seconds`, since shared storage has short
    outages, and these hit all replicas at once.
    """

    def __init__(self, samples: Samples, thread: DataThread, retry_seconds: float = 0.0) -> None:
        self.fingerprint = samples.fingerprint
        self._samples, self._thread, self._retry_seconds = samples, thread, retry_seconds
        self._reads: dict[Request, Future[Mapping[int, Sample]]] = {}
        self._asked: set[Request] = set()

    def read(self, step: int, indices: Sequence[int]) -> Mapping[int, Sample]:
        """As `Samples.read`. Raises what `DataThread.result` does."""
        request = step, tuple(indices)
        self._asked.add(request)
        future = self._started(request)
        try:
            return self._thread.result(future)
        except OSError:
            if not future.done():
                raise
        self._reads[request] = self._thread.submit(self._retried, request)
        return self._thread.result(self._reads[request])

    def expect(self, requests: Iterable[Request]) -> None:
        """Begin to read these, and drop all others but those that `read` returned since the last
        call: a step that is taken again must not wait for a slow read a second time."""
        wanted = dict.fromkeys((*self._asked, *requests))
        self._asked = set()
        self._drop(self._reads.keys() - wanted)
        for request in wanted:
            self._started(request)

    def forget(self, *, finished_too: bool) -> None:
        """Drop what is still being read, or everything, so that it is read anew when needed."""
        self._asked = set()
        self._drop([key for key, each in self._reads.items() if finished_too or not each.done()])

    def _retried(self, request: Request) -> Mapping[int, Sample]:
        delay, deadline = FIRST_RETRY_SECONDS, time.monotonic() + self._retry_seconds
        while True:
            try:
                return self._samples.read(*request)
            except OSError as error:
                if (left := deadline - time.monotonic()) <= 0:
                    raise
                print(f"reading data step {request[0]} is retried after {error!r}", file=sys.stderr)
            time.sleep(min(delay, left))
            delay *= 2

    def _started(self, request: Request) -> Future[Mapping[int, Sample]]:
        if request not in self._reads:
            self._reads[request] = self._thread.submit(self._samples.read, *request)
        return self._reads[request]

    def _drop(self, requests: Iterable[Request]) -> None:
        for request in requests:
            self._reads.pop(request).cancel()
