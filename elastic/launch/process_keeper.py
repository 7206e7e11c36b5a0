"""A supervisor that starts one process of a run, and restarts it if it is killed.

An agent that exits on its own is not restarted. Either the job is over, or the agent cannot join
the job and its log says why. A process that is killed by a signal is restarted after
RESTART_SECONDS, as a cluster manager would do, unless the restart is held back (`hold_restart`) or
the job is over (`end_restarts`). The agent of a node that the job does not need at its current size
is switched off.

A controller that exits with an error before the job is over is restarted with growing pauses,
unless it is refused before the job's first plan. If it keeps failing, its supervisor ends the job
when a controller that only raises would (`elastic.leader.last_resort`).
"""

from __future__ import annotations

import asyncio
import logging
import os
import signal
import subprocess
import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from everstep.elastic.leader.last_resort import LastResort
from everstep.elastic.linux.spool import last_line, open_spool, path_of
from everstep.elastic.linux.starting import KILL_SECONDS, started, until_exit

UNCAUGHT = 1
"""Python's exit code after an uncaught exception."""
REFUSED = 2
"""The exit code of a process that cannot join the job."""
RESTART_SECONDS = 1.0

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class ProcessSpec:
    """The command of one process of a run. `name` is also the name of its log file.

    If the process exits with one of the `leave_codes`, the run continues without it.
    """

    name: str
    command: tuple[str, ...]
    leave_codes: frozenset[int] = frozenset()


class ProcessRefused(RuntimeError):
    """A process cannot join the job. The message ends with the last line of its log."""


class ProcessKeeper:
    """The supervisor of the process that `spec` describes.

    `has_left` is true if the process exited with one of its `leave_codes`. Only a controller has
    a `last_resort`. If it `starts_ahead`, it makes its imports while etcd starts, and then waits
    for a line of input, which it gets at `let_join`.
    """

    def __init__(
        self,
        spec: ProcessSpec,
        logs: Path,
        environment: Mapping[str, str],
        last_resort: LastResort | None = None,
        *,
        starts_ahead: bool = False,
    ) -> None:
        self._may_join = asyncio.Event()
        if not starts_ahead:
            self._may_join.set()
        self._last_resort = last_resort
        self.spec = spec
        self.has_left = False
        self._log = logs / f"{spec.name}.log"
        self._environment = environment
        self._process: subprocess.Popen[bytes] | None = None
        self._early_signals: list[signal.Signals] | None = None
        """While the process is being started, the signals that it is yet to get."""
        self._may_start = asyncio.Event()
        self._may_start.set()
        self._is_on = asyncio.Event()
        self._is_on.set()
        self._restarts_ended = self._is_leaving = False

    async def run(self) -> None:
        """Keep the process running until it exits for good, and kill it if canceled.

        Raises ProcessRefused if the process cannot join the job.
        """
        while True:
            await self._may_start.wait()
            await self._is_on.wait()
            if self._restarts_ended:
                return
            try:
                status, last_words = await self._run_once()
            except OSError as error:
                await self._may_join.wait()
                if await self._may_retry(REFUSED, f"it could not be started: {error}"):
                    continue
                raise
            await self._may_join.wait()
            if self._is_leaving:
                self._is_leaving = False
                continue
            if status in (UNCAUGHT, REFUSED) and self._last_resort is not None:
                if await self._last_resort.is_over():
                    return
                if await self._may_retry(status, last_words):
                    continue
            leave_codes = self.spec.leave_codes
            self.has_left = status in leave_codes
            if status == REFUSED or (status > 0 and leave_codes and not self.has_left):
                raise ProcessRefused(f"{self.spec.name}: {last_words}")
            if status >= 0:
                return
            name = signal.Signals(-status).name
            if self._last_resort is not None and not self._restarts_ended:
                await self._last_resort.after_error(f"it was killed by {name}")
            await asyncio.sleep(RESTART_SECONDS)

    def let_join(self, last_resort: LastResort) -> None:
        """Let a controller that was started ahead join its job."""
        self._last_resort = last_resort
        self._may_join.set()

    async def _may_retry(self, status: int, error: str) -> bool:
        """Return whether to start the process again after an error, and pause first if so."""
        resort = self._last_resort
        if resort is None or self._restarts_ended or await resort.is_over():
            return False
        if status == REFUSED and not await resort.has_begun():
            return False
        _log.warning("%s failed and starts again (see %s): %s", self.spec.name, self._log, error)
        await resort.after_error(error)
        await resort.pause()
        return True

    @property
    def is_up(self) -> bool:
        """Whether the process is alive, even if SIGSTOP has stopped it."""
        is_starting = self._early_signals is not None
        return is_starting or (self._process is not None and self._process.returncode is None)

    def switch(self, on: bool) -> None:
        """Turn the supervised process on or off.

        Turning it off sends SIGTERM and prevents restarts. Turning it on allows restarts again.
        """
        self._is_on.set() if on or self._restarts_ended else self._is_on.clear()
        if not on and self.is_up and not self._is_leaving:
            self._is_leaving = True
            self.send(signal.SIGTERM)

    def hold_restart(self) -> None:
        """Do not restart the process until `allow_restart` is called."""
        self._may_start.clear()

    def allow_restart(self) -> None:
        """Allow the process to be restarted if it is down."""
        self._may_start.set()

    def end_restarts(self) -> None:
        """Stop restarting the process, because the job is over."""
        self._restarts_ended = True
        self._is_on.set()
        self._may_start.set()

    def send(self, number: signal.Signals) -> None:
        """Send a signal to the process if it is alive."""
        if self._early_signals is not None:
            self._early_signals.append(number)
        elif self._process is not None and self.is_up:
            with suppress(ProcessLookupError):
                os.kill(self._process.pid, number)

    async def _run_once(self) -> tuple[int, str]:
        """Run the process, and return its exit code or negated signal, and its last line."""
        with os.fdopen(open_spool(self._log), "w") as log:
            process = await self._start(log.fileno())
            telling = asyncio.create_task(self._tell_to_join(process))
            try:
                await until_exit(process.pid)
            finally:
                telling.cancel()
                if process.poll() is None:
                    os.kill(process.pid, signal.SIGKILL)
                    with suppress(TimeoutError):
                        await asyncio.wait_for(until_exit(process.pid), KILL_SECONDS)
                        process.wait()
            status = process.wait()
            if status < 0 and not self._is_leaving:
                name = signal.Signals(-status).name
                log.write(f"{time.strftime('%H:%M:%S')} {self.spec.name} was killed by {name}.\n")
            return status, last_line(path_of(log.fileno()))

    async def _tell_to_join(self, process: subprocess.Popen[bytes]) -> None:
        if process.stdin is not None:
            with suppress(BrokenPipeError), process.stdin:
                await self._may_join.wait()
                process.stdin.write(b"\n")

    async def _start(self, spool: int) -> subprocess.Popen[bytes]:
        def spawn(output: int) -> subprocess.Popen[bytes]:
            return subprocess.Popen(
                self.spec.command,
                env=self._environment,
                stdin=subprocess.DEVNULL if self._may_join.is_set() else subprocess.PIPE,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )

        early = self._early_signals = []
        try:
            self._process = await started(spawn, spool)
        finally:
            self._early_signals = None
        for number in early:
            self.send(number)
        return self._process
