"""Which signals end a process of a run, and which do not.

A signal that was ignored when the process was started stays ignored: `nohup` does that to SIGHUP,
and a shell to SIGINT for what a script starts in the background. A terminal ends and stops nothing:
not by its loss (SIGHUP), and not where it forbids background processes to print (SIGTTOU).

Slurm and some container runtimes signal all processes of a job, and some wrappers pass that on once
more. Slurm's notices, SIGUSR1 and SIGUSR2, mean the same as SIGTERM.
"""

from __future__ import annotations

import math
import signal
from collections.abc import Callable
from time import monotonic

from everstep.elastic.agent.fork_server import MANAGERS_SIGNALS
from everstep.elastic.protocol.journal.notices import LauncherNotice
from everstep.elastic.protocol.messages import StopRequested
from everstep.elastic.run_files.journal import Listener

TOGETHER_SECONDS = 2.0
"""Signals within this time are one request, of several senders."""


def stop_signals() -> tuple[signal.Signals, ...]:
    """Those that ask this process to stop, unless they are ignored."""
    asking = (signal.SIGINT, *MANAGERS_SIGNALS)
    return tuple(number for number in asking if signal.getsignal(number) is not signal.SIG_IGN)


class StopSignals:
    """A handler that passes each request on, by the name of its signal. Ctrl-C always is one."""

    def __init__(self, request: Callable[[str], None]) -> None:
        self._request = request
        self._last_at = -math.inf

    def __call__(self, number: int) -> None:
        """Handle one signal."""
        if number == signal.SIGINT or monotonic() - self._last_at > TOGETHER_SECONDS:
            self._last_at = monotonic()
            self._request(signal.Signals(number).name)


class StopHandler(StopSignals):
    """What a launcher does about these requests: the first one ends the job with a checkpoint, if
    the job `saves` any, and each further one at once.

    `stop` requests the end of the job.
    """

    def __init__(
        self, stop: Callable[[StopRequested], None], listener: Listener, *, saves: bool
    ) -> None:
        super().__init__(self._end)
        self._stop = stop
        self._listener = listener
        self._save_next = saves

    def _end(self, name: str) -> None:
        save, self._save_next = self._save_next, False
        self._stop(StopRequested(f"the launcher received {name}", save=save))
        if save:
            says = f"{name}: the job saves a checkpoint and ends; a second signal ends it at once"
            self._listener(LauncherNotice(says=says))


def outlive_terminal() -> None:
    """Ignore the signals of a terminal, in this process and in all that it starts from now on."""
    for number in (signal.SIGHUP, signal.SIGTTOU):
        signal.signal(number, signal.SIG_IGN)
