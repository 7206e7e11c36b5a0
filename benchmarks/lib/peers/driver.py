"""Runs another system's job, injects one fault, and times the recovery.

Each measurement starts a new job, and waits until all replicas have completed a step between two
checkpoints. The fault comes half a step later. The measurement ends with the next complete step, at
the time limit, or when every launcher has exited. All remaining processes are then killed.
"""

from __future__ import annotations

import math
import os
import signal
import socket
import subprocess
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path

from benchmarks.lib.common import ROOT
from benchmarks.lib.faults import Fault, Recovery
from benchmarks.lib.peers.reports import Progress, Report, listen
from benchmarks.lib.peers.systems import LOOPBACK, Command, Peer, Site
from benchmarks.lib.peers.training import CHECKPOINT_STEPS, RAISE_SIGNAL
from everstep.trainer.config.run import RunConfig
from everstep.trainer.selftest.commands import RunError, log_tail
from everstep.trainer.selftest.offspring import no_offspring

START_SECONDS = 240.0
"""Time limit for a job to reach the step of its fault."""

OFFSETS = (3, 7, 5, 9, 1)
"""Steps completed since a checkpoint at the time of the fault. The mean is 5, as for a random time.
"""


@dataclass(frozen=True, slots=True)
class _Running:
    """A job's launchers, one per node, and their logs."""

    nodes: Sequence[subprocess.Popen[bytes]]
    logs: Sequence[Path]

    def all_ended(self) -> bool:
        return all(node.poll() is not None for node in self.nodes)

    def log(self) -> str:
        return "\n".join(log_tail(log) for log in self.logs)


def measure(
    peer: Peer, fault: Fault, number: int, config: RunConfig, folder: Path, limit_seconds: float
) -> Recovery:
    """Measure run `number` of a cell. The number selects the step and the slot of the fault.

    Raises RunError if the job does not reach the step of the fault.
    """
    checkpoints, fifo, config_file = folder / "checkpoints", folder / "fifo", folder / "config.json"
    checkpoints.mkdir(parents=True)
    os.mkfifo(fifo)
    config_file.write_text(config.model_dump_json())
    parallel = config.parallel
    site = Site(parallel.replicas, parallel.tensor, _free_port(), config_file, checkpoints, fifo)
    with ExitStack() as stack:
        # Open for writing too, so that the FIFO stays open while no rank is alive.
        descriptor = os.open(fifo, os.O_RDWR)
        stack.callback(os.close, descriptor)
        stack.enter_context(no_offspring())
        running = _start(peer, site, folder)
        progress = Progress(site.degree)
        at_step = CHECKPOINT_STEPS + OFFSETS[number % len(OFFSETS)] - 1
        last, step_seconds = _reach(progress, at_step, site.nodes, descriptor, running)
        time.sleep(step_seconds / 2)
        injected_at = time.monotonic()
        _inject(fault, progress, running, number % site.degree)
        return _recovery(progress, last, injected_at, limit_seconds, descriptor, running)


def _start(peer: Peer, site: Site, folder: Path) -> _Running:
    launch = peer.launch(site)
    for number, service in enumerate(launch.services):
        _popen(service, folder / f"service{number}.log", launch.shared)
    logs = [folder / f"node{node}.log" for node in range(site.nodes)]
    environments = launch.environments or ({},) * site.nodes
    nodes = [
        _popen(command, log, {**launch.shared, **own})
        for command, log, own in zip(launch.nodes, logs, environments, strict=True)
    ]
    return _Running(nodes, logs)


def _popen(command: Command, log: Path, environment: Mapping[str, str]) -> subprocess.Popen[bytes]:
    with log.open("wb") as output:
        return subprocess.Popen(
            command,
            cwd=ROOT,
            env={**os.environ, "OMP_NUM_THREADS": "1", **environment},
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )


def _reach(
    progress: Progress, at_step: int, replicas: int, descriptor: int, running: _Running
) -> tuple[Report, float]:
    """Wait until all replicas have completed `at_step` or a later step, but not their first step.

    Return the report that completed the step, and the step's seconds.
    """
    before = 0.0
    for report in listen(descriptor, START_SECONDS):
        if report is None:
            if running.all_ended():
                raise RunError(f"The job ended before the fault:\n{running.log()}")
        elif progress.record(report) and progress.replicas_done(report) == replicas:
            # Skip the very first step, because its duration is unknown.
            if report.step >= at_step and before:
                return report, report.at - before
            before = report.at
    raise RunError(
        f"The job did not reach step {at_step} within {START_SECONDS:g} s:\n{running.log()}"
    )


def _inject(fault: Fault, progress: Progress, running: _Running, slot: int) -> None:
    """Inject a fault into the last replica, or into the last node, which runs that replica."""
    node = len(running.nodes) - 1
    worker = progress.pids[node, slot]
    match fault:
        case Fault.SIGKILL:
            os.kill(worker, signal.SIGKILL)
        case Fault.SIGSTOP:
            os.kill(worker, signal.SIGSTOP)
        case Fault.RAISE:
            os.kill(worker, RAISE_SIGNAL)
        case Fault.AGENT_KILL:
            running.nodes[node].kill()
        case Fault.NODE_LOSS:
            running.nodes[node].kill()
            for pid in (pid for (replica, _), pid in progress.pids.items() if replica == node):
                # It may have died with its agent already.
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)


def _recovery(
    progress: Progress,
    last: Report,
    injected_at: float,
    limit_seconds: float,
    descriptor: int,
    running: _Running,
) -> Recovery:
    """Time the recovery from a fault that was injected after the step `last` had completed."""
    completed = last.step
    for report in _until_ended(listen(descriptor, limit_seconds), running):
        if report.raised:
            injected_at = report.at
        elif progress.record(report):
            if report.attempt > last.attempt:
                return Recovery(report.at - injected_at, max(0, completed + 1 - report.step))
            completed = max(completed, report.step)
    return Recovery(math.inf, 0)


def _until_ended(reports: Iterator[Report | None], running: _Running) -> Iterator[Report]:
    """Yield all reports, until none is waiting and no launcher is left to start a rank."""
    for report in reports:
        if report is not None:
            yield report
        elif running.all_ended():
            return


def _free_port() -> int:
    with socket.socket() as listener:
        listener.bind((LOOPBACK, 0))
        port: int = listener.getsockname()[1]
        return port
