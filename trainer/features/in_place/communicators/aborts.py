"""Aborts communicators concurrently, because each abort may wait for the kernels of the others."""

from __future__ import annotations

import threading
from collections.abc import Callable

import torch

from everstep.elastic.run_files.debug_log import debug_log
from everstep.trainer.base.cuda_calls import use_gpu
from everstep.trainer.base.errors import CannotStay, describe


class Aborts:
    """Aborts that are under way. Any thread may start one. `gpu` returns the GPU's index."""

    def __init__(self, gpu: Callable[[], int]) -> None:
        self._gpu = gpu
        self._threads: dict[object, threading.Thread] = {}
        self._starting = threading.Lock()
        self._failure = ""

    def start(self, owner: object, abort: Callable[[], None], what: str) -> None:
        """Call `abort` in a new thread, once for each `owner`. The debug log calls it `what`."""
        with self._starting:
            if owner not in self._threads:
                thread = threading.Thread(
                    target=self._run, args=[abort, what], name="abort", daemon=True
                )
                self._threads[owner] = thread
                thread.start()

    def wait(self) -> None:
        """Wait for all that have been started. Raises CannotStay if one has failed."""
        with self._starting:
            threads = list(self._threads.values())
        for thread in threads:
            thread.join()
        if self._failure:
            raise CannotStay(f"aborting a communicator raised {self._failure}")

    def _run(self, abort: Callable[[], None], what: str) -> None:
        try:
            # Stack dumps identify a thread in this form.
            with debug_log.timed("abort of %s (thread %#018x)", what, threading.get_ident()):
                if torch.cuda.is_initialized():
                    use_gpu(self._gpu())
                abort()
        except Exception as error:
            self._failure = describe(error).splitlines()[0]
