"""Prefetches the samples of the next steps while the current step computes.

A worker opens and reads all of its data sets in one thread, as torch's DataLoader does. A data set
may therefore seek in a file that it shares with another data set, or use the global random
generators.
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
from everstep.trainer.own_loop.data.sample import Sample
from everstep.trainer.own_loop.data.samples import Samples

FIRST_RETRY_SECONDS = 0.5
Result = TypeVar("Result")
Request = tuple[int, tuple[int, ...]]
"""The number of a global batch in the data order, and the indices of samples in that batch."""


class DataThread:
    """The thread that opens and reads a worker's data sets.

    The training thread calls the methods of this class. It waits for a result for at most
    `timeout_seconds`, inside the context manager `waiting()`.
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
        """Queue a call of `function` in the data thread, after all earlier calls."""
        self._newest = self._executor.submit(function, *arguments)
        return self._newest

    def open(self, function: Callable[[], Result]) -> Result:
        """Call `function`, which opens the data sets, in the data thread, as SQLite requires.

        If the function installs a signal handler, which Python allows only in the main thread, it
        is called again there.
        """
        try:
            return self.submit(function).result()
        except ValueError as error:
            if "only works in main thread" not in str(error):
                raise
        return function()

    def result(self, future: Future[Result]) -> Result:
        """Wait for the result of a call in the data thread.

        Raises the call's exception, or a TimeoutError whose traceback shows where the thread is
        stuck.
        """
        if not self._await(future):
            late = TimeoutError(
                f"The data set did not respond within {duration(self._timeout_seconds)}. If it "
                "needs longer, raise health.data_timeout_seconds."
            )
            raise late.with_traceback(self._stack())
        return future.result()

    def await_idle(self) -> None:
        """Wait until the data thread has finished all reads, unless it is stuck."""
        # What was submitted before a cancelled call may still run.
        self._await(self.submit(int) if self._newest.cancelled() else self._newest)

    def take_seconds(self) -> float:
        """Return how long the training thread has waited for data since the previous call."""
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
    """A reader that prefetches from `samples` in the data `thread`.

    A read that raises OSError is retried for `retry_seconds`, because shared storage has short
    outages that affect all replicas at once.
    """

    def __init__(self, samples: Samples, thread: DataThread, retry_seconds: float = 0.0) -> None:
        self.fingerprint = samples.fingerprint
        self._samples, self._thread, self._retry_seconds = samples, thread, retry_seconds
        self._reads: dict[Request, Future[Mapping[int, Sample]]] = {}
        self._asked: set[Request] = set()

    def read(self, step: int, indices: Sequence[int]) -> Mapping[int, Sample]:
        """Return samples as `Samples.read` does. Raises the same errors as `DataThread.result`."""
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
        """Start prefetching the samples in `requests`, and drop all other prefetches.

        Samples that `read` returned since the previous call are kept, so that a repeated step does
        not wait for a slow read again.
        """
        wanted = dict.fromkeys((*self._asked, *requests))
        self._asked = set()
        self._drop(self._reads.keys() - wanted)
        for request in wanted:
            self._started(request)

    def forget(self, *, finished_too: bool) -> None:
        """Drop the pending prefetches, and optionally the finished ones, so they are read again."""
        self._asked = set()
        self._drop([key for key, read in self._reads.items() if finished_too or not read.done()])

    def _retried(self, request: Request) -> Mapping[int, Sample]:
        delay, deadline = FIRST_RETRY_SECONDS, time.monotonic() + self._retry_seconds
        while True:
            try:
                return self._samples.read(*request)
            except OSError as error:
                if (left := deadline - time.monotonic()) <= 0:
                    raise
                print(
                    f"Retrying the read of data step {request[0]} after {error!r}.", file=sys.stderr
                )
            time.sleep(min(delay, left))
            delay *= 2

    def _started(self, request: Request) -> Future[Mapping[int, Sample]]:
        if request not in self._reads:
            self._reads[request] = self._thread.submit(self._samples.read, *request)
        return self._reads[request]

    def _drop(self, requests: Iterable[Request]) -> None:
        for request in requests:
            self._reads.pop(request).cancel()
