"""The signals that stop a run's processes, and the signals that they ignore.

A signal that was ignored when the process started stays ignored. `nohup` does that to SIGHUP, and a
shell does it to SIGINT for a script's background commands. A terminal never stops a process,
neither by hanging up (SIGHUP) nor by forbidding background output (SIGTTOU).

Slurm and some container runtimes signal all processes of a job, and some wrappers repeat a signal
until their child is gone. So only a second Ctrl-C gives up a save. Slurm's warning signals, SIGUSR1
and SIGUSR2, ask for a stop too, which a later SIGTERM makes urgent.
"""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import Callable
from contextlib import suppress
from time import monotonic
from typing import NoReturn

from msgspec.structs import replace

from everstep.elastic.agent.fork_server import MANAGERS_SIGNALS
from everstep.elastic.linux.spool import flush_logs
from everstep.elastic.protocol.journal.notices import LauncherNotice
from everstep.elastic.protocol.messages import StopRequested
from everstep.elastic.run_files.journal import Listener
from everstep.elastic.run_files.output import STDERR, last_line

ECHO_SECONDS = 0.1
"""The time within which a wrapper passes on a Ctrl-C that the terminal has sent to both."""
INTERRUPTED = 130
"""The exit code of a job that was told to stop before it could save."""


def stop_signals() -> tuple[signal.Signals, ...]:
    """Return the signals that ask this process to stop, except those that it ignores."""
    asking = (signal.SIGINT, *MANAGERS_SIGNALS)
    return tuple(number for number in asking if signal.getsignal(number) is not signal.SIG_IGN)


def interrupt_on_signals() -> None:
    """Make a cluster manager's signal end a start with a code after which it launches again.

    This lasts until the job has its own handler. An event loop that ends leaves none.
    """
    for number in {*stop_signals()} - {signal.SIGINT}:
        signal.signal(number, interrupt)


def interrupt(number: int, _frame: object) -> NoReturn:
    """Exit at once, as the signal itself would, since a start has nothing to save."""
    outcome = f"interrupted: the job received {signal.Signals(number).name} during its start."
    with suppress(OSError):
        os.write(STDERR, f"{last_line(outcome, INTERRUPTED)}\n".encode())
    flush_logs()
    os._exit(INTERRUPTED)


def on_stop_signals(handle: Callable[[int], object]) -> None:
    """Make the running event loop call `handle` with the number of each stop signal.

    This replaces the previous handler.
    """
    for number in stop_signals():
        asyncio.get_running_loop().add_signal_handler(number, handle, number)


class StopSignals:
    """A signal handler that passes the name of each kind of signal to `ask`, once.

    It calls `give_up` at each Ctrl-C after the first.
    """

    def __init__(self, ask: Callable[[str], None], give_up: Callable[[], None]) -> None:
        self._ask = ask
        self._give_up = give_up
        self._received_at: dict[int, float] = {}

    @property
    def has_received(self) -> bool:
        """Whether any signal has come."""
        return bool(self._received_at)

    def __call__(self, number: int) -> None:
        """Handle one signal."""
        if number not in self._received_at:
            self._received_at[number] = monotonic()
            self._ask(signal.Signals(number).name)
        elif number == signal.SIGINT and monotonic() > self._received_at[number] + ECHO_SECONDS:
            self._give_up()


class StopHandler(StopSignals):
    """The launcher's signal handler, which calls `stop` to end the job.

    If the job `saves`, the user is told the `action` that it takes (`RunSpec.at_stop`).
    """

    def __init__(
        self, stop: Callable[[StopRequested], None], listener: Listener, *, saves: bool, action: str
    ) -> None:
        super().__init__(self._end, self._end_at_once)
        self._stop = stop
        self._listener = listener
        self._saves = saves
        self._action = action
        self._request: StopRequested | None = None

    def _end(self, name: str) -> None:
        request = StopRequested.by_signal("the launcher", name, save=self._saves)
        if (earlier := self._request) is not None:
            if not earlier.save:
                # Another request would end the job while the script's own handler may be saving.
                return
            # A new leader sees only the latest request.
            is_urgent = earlier.is_urgent or request.is_urgent
            stopped_by = earlier.stopped_by or request.stopped_by
            request = replace(earlier, is_urgent=is_urgent, stopped_by=stopped_by)
        self._request = request
        self._stop(request)
        if request.save:
            ctrl_c = "Another Ctrl-C ends" if request.stopped_by else "Ctrl-C twice ends"
            says = f"Received {name}. The job will {self._action}. {ctrl_c} it immediately."
            self._listener(LauncherNotice(says=says))

    def _end_at_once(self) -> None:
        self._request = StopRequested.by_signal("the launcher", "SIGINT", save=False)
        self._stop(self._request)


def outlive_terminal() -> None:
    """Ignore SIGHUP and SIGTTOU in this process and in all processes that it starts from now on."""
    for number in (signal.SIGHUP, signal.SIGTTOU):
        signal.signal(number, signal.SIG_IGN)
