"""The signals that stop a run's processes, and the signals that they ignore.

A signal that was ignored when the process started stays ignored. `nohup` does that to SIGHUP, and a
shell does it to SIGINT for a script's background commands. A terminal never stops a process,
neither by hanging up (SIGHUP) nor by forbidding background output (SIGTTOU).

Slurm and some container runtimes signal all processes of a job, and some wrappers forward the
signal a second time. Slurm's warning signals, SIGUSR1 and SIGUSR2, are treated like SIGTERM.
"""

from __future__ import annotations

import asyncio
import math
import signal
from collections.abc import Callable
from time import monotonic

from everstep.elastic.agent.fork_server import MANAGERS_SIGNALS
from everstep.elastic.protocol.journal.notices import LauncherNotice
from everstep.elastic.protocol.messages import StopRequested
from everstep.elastic.run_files.journal import Listener

TOGETHER_SECONDS = 2.0
"""The window within which signals from several senders count as one stop request."""


def stop_signals() -> tuple[signal.Signals, ...]:
    """Return the signals that ask this process to stop, except those that it ignores."""
    asking = (signal.SIGINT, *MANAGERS_SIGNALS)
    return tuple(number for number in asking if signal.getsignal(number) is not signal.SIG_IGN)


def on_stop_signals(handle: Callable[[int], object]) -> None:
    """Make the running event loop call `handle` with the number of each stop signal.

    This replaces the previous handler.
    """
    for number in stop_signals():
        asyncio.get_running_loop().add_signal_handler(number, handle, number)


class StopSignals:
    """A signal handler that calls `request` with the signal's name, once per stop request.

    Signals that arrive close together count as one request, but every Ctrl-C counts.
    """

    def __init__(self, request: Callable[[str], None]) -> None:
        self._request = request
        self._last_at = -math.inf

    @property
    def has_received(self) -> bool:
        """Whether any signal has come."""
        return self._last_at > -math.inf

    def __call__(self, number: int) -> None:
        """Handle one signal."""
        if number == signal.SIGINT or monotonic() - self._last_at > TOGETHER_SECONDS:
            self._last_at = monotonic()
            self._request(signal.Signals(number).name)


class StopHandler(StopSignals):
    """The launcher's signal handler, which calls `stop` to end the job.

    The first request ends the job with a checkpoint, if the job `saves` checkpoints. Any further
    request ends it immediately.
    """

    def __init__(
        self, stop: Callable[[StopRequested], None], listener: Listener, *, saves: bool
    ) -> None:
        super().__init__(self._end)
        self._stop = stop
        self._listener = listener
        self._save_next = saves

    def _end(self, name: str) -> None:
        save = self._save_next
        self._save_next = False
        self._stop(StopRequested.by_signal("the launcher", name, save=save))
        if save:
            says = (
                f"Received {name}. The job will save a checkpoint and exit. A second signal ends "
                "it immediately."
            )
            self._listener(LauncherNotice(says=says))


def outlive_terminal() -> None:
    """Ignore SIGHUP and SIGTTOU in this process and in all processes that it starts from now on."""
    for number in (signal.SIGHUP, signal.SIGTTOU):
        signal.signal(number, signal.SIG_IGN)
