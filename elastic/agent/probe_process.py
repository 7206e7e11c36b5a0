"""Runs a hardware probe in its own process, because the agent holds the node's snapshots.

NVML and a user's check are foreign code, which may crash, or hang while it holds Python's lock. The
process is a new interpreter, since a fork would keep freed snapshots in memory.

It is started again after a crash, unless that is its second within an hour.
"""

from __future__ import annotations

import logging
import math
import os
import subprocess
import sys
from collections.abc import Iterable, Iterator, Mapping
from concurrent.futures import Future
from multiprocessing import Pipe
from multiprocessing.connection import Connection
from typing import NamedTuple

from everstep.elastic.linux.system_calls import as_child
from everstep.elastic.linux.threads import Threads
from everstep.health.classify import describe_exit
from everstep.health.hardware_probe import HardwareProbe, ProbeAbsent
from everstep.health.probes.device_names import Accelerator, DeviceNames
from everstep.health.signals import HardwareSignal

RELAPSE_SECONDS = 3600.0
"""A probe that crashes twice within this time is given up."""

_log = logging.getLogger(__name__)


class _Answer(NamedTuple):
    """One reading, with the probe's new interval and the GPUs that it knows of."""

    signals: list[HardwareSignal]
    error: Exception | None
    seconds: float
    listed: Mapping[str, str]


class ProbeProcess(HardwareProbe):
    """Stands in for a `probe` that has not been read yet, and shares `names` with its copy."""

    def __init__(self, probe: HardwareProbe, names: DeviceNames) -> None:
        self.name = probe.name
        self.seconds = probe.seconds
        self._probe = probe
        self._names = names
        self._process: subprocess.Popen[bytes] | None = None
        self._running: tuple[Connection, Future[int]] | None = None
        self._crashed_at = -math.inf
        self._why_off = ""

    def read(self, now: float) -> Iterator[HardwareSignal]:
        """Yield what the process reads, and raise what it raises. This hangs as long as it does."""
        if self._why_off:
            raise ProbeAbsent(self._why_off)
        is_new = self._running is None
        connection, status = self._running = self._running or self._start()
        try:
            if is_new:
                connection.send((self._probe, self._names))
            connection.send((now, self._names.assigned))
            answer: _Answer = connection.recv()
        except (EOFError, OSError):
            connection.close()
            self._running = None
            raise self._crash(status.result(), now) from None
        self.seconds = answer.seconds
        self._names.learn(Accelerator(pci, uuid) for uuid, pci in answer.listed.items())
        yield from answer.signals
        if answer.error is not None:
            raise answer.error

    def silent(self) -> Iterable[HardwareSignal]:
        """Return the signals to report if `read` hangs."""
        return self._probe.silent()

    def close(self) -> None:
        """Kill the process for good. Any thread may call this, also while a reading hangs."""
        self._why_off = "The agent has stopped its probes."
        if self._process is not None:
            self._process.kill()

    def _start(self) -> tuple[Connection, Future[int]]:
        ours, theirs = Pipe()
        # The process dies with the thread that starts it, and the monitor replaces its own.
        return ours, Threads().submit(self._run, theirs)

    def _run(self, theirs: Connection) -> int:
        program = (
            f"import sys; sys.path[:] = {sys.path!r}; "
            f"from {__name__} import serve; serve({theirs.fileno()})"
        )
        command = as_child(sys.executable, "-u", "-c", program, ignores_stop_signals=True)
        with theirs:
            process = self._process = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, pass_fds=[theirs.fileno()], process_group=0
            )
        if self._why_off:
            process.kill()
        return process.wait()

    def _crash(self, status: int, now: float) -> Exception:
        if self._why_off:
            return ProbeAbsent(self._why_off)
        how = describe_exit(status)
        if now - self._crashed_at > RELAPSE_SECONDS:
            self._crashed_at = now
            _log.warning("The probe '%s' has crashed (%s), and will start again.", self.name, how)
            return ChildProcessError(f"The probe has crashed ({how}).")
        _log.warning("The probe '%s' has crashed again (%s), and stays off.", self.name, how)
        self._why_off = f"The probe has crashed twice ({how}), and stays off."
        return ProbeAbsent(self._why_off)


def serve(descriptor: int) -> None:
    """Be the process: take a probe from the agent, and read it whenever the agent asks."""
    # A program that a check leaves running would hide this process's end.
    os.set_inheritable(descriptor, False)
    agent = Connection(descriptor)
    try:
        probe, names = agent.recv()
        while True:
            now, names.assigned = agent.recv()
            agent.send(_read(probe, names, now))
    except (EOFError, ConnectionError):
        os._exit(0)


def _read(probe: HardwareProbe, names: DeviceNames, now: float) -> _Answer:
    signals: list[HardwareSignal] = []
    error: Exception | None = None
    try:
        for signal in probe.read(now):
            signals.append(signal)
    except ProbeAbsent as absent:
        error = absent
    except Exception as raised:
        # Its own class would make the agent import the foreign code.
        error = RuntimeError(str(raised) or type(raised).__name__)
    return _Answer(signals, error, probe.seconds, names.listed)
