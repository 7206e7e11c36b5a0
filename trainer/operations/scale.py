"""Sends the request of ``everstep scale`` to a running job, and shows its progress."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Iterator
from pathlib import Path

import typer

from everstep.elastic.config.cluster import nodes_for
from everstep.elastic.launch.stored_scaling import scale_answers
from everstep.elastic.protocol.journal.failures import FailureEntry
from everstep.elastic.protocol.journal.job import FinishEntry
from everstep.elastic.protocol.journal.recovery import (
    PlanEntry,
    QuiesceEntry,
    ReplacementAwaitedEntry,
    WaitingForDevicesEntry,
)
from everstep.elastic.protocol.journal.requests import (
    ScaledEntry,
    ScaleRefusedEntry,
    ScaleRequestedEntry,
    ScaleRevertedEntry,
)
from everstep.elastic.protocol.journal.training import ScriptErrorEntry
from everstep.elastic.protocol.messages import ScaleRequested
from everstep.elastic.run_files.run_dir import LOCK
from everstep.elastic.store.open import open_store
from everstep.health.formatting import counted, duration
from everstep.trainer.config.run import RunConfig
from everstep.trainer.launch.exit_codes import ExitCode, outcome_line
from everstep.trainer.operations.running_job import RunningJob
from everstep.trainer.views.event_text import Narrator, describe
from everstep.trainer.views.progress_text import size_asked

PROGRESS_SECONDS = 15.0


class ScaleProgress:
    """The progress of a scale `request`. `code` is the command's exit code, once it is known."""

    config: RunConfig

    def __init__(self, request: ScaleRequested, waits: bool, seconds: float) -> None:
        self.request = request
        self._waits = waits
        self.code: ExitCode | None = None
        self.adds_agents = True
        """Whether the user, and not a launcher or an allocation, starts the job's agents."""
        self.free: list[int] = []
        self._is_accepted = False
        self._began = time.monotonic()
        self._seconds = seconds

    def listen(self, entry: object) -> None:
        """Print a job event that concerns this `everstep scale` request.

        If the event ends the request, this also sets the command's exit code, `code`.
        """

        if self.code is not None:
            return
        wanted = self.request.replicas
        match entry:
            case ScaleRefusedEntry(request=self.request.id):
                typer.echo(f"refused: --replicas {wanted or 'auto'}: {entry.reason}", err=True)
                self.code = ExitCode.REFUSED
            case ScaleRequestedEntry(request=self.request.id):
                self._accepted()
            case _ if not self._is_accepted:
                return
            case ScaleRequestedEntry():
                self.give_up(f"Another request has replaced this one ({entry.reason}).")
            case ScaleRevertedEntry():
                typer.echo(describe(entry), err=True)
                self.code = ExitCode.FAILED
            case ScaledEntry():
                typer.echo(describe(entry))
                if entry.replicas == wanted:
                    self.code = ExitCode.COMPLETED
                    self.free = list(entry.free)
            case QuiesceEntry():
                typer.echo(entry.reason)
            case (
                PlanEntry()
                | FailureEntry()
                | ReplacementAwaitedEntry()
                | WaitingForDevicesEntry()
                | ScriptErrorEntry()
            ):
                typer.echo(Narrator().tell(entry))

    def _accepted(self) -> None:

        self._is_accepted = True
        wanted = self.request.replicas
        typer.echo(size_asked(wanted, self.request.reason))
        for line in _consequences(self.config, wanted, self.adds_agents) if wanted else ():
            typer.echo(line)
        if not (wanted and self._waits):
            self.code = ExitCode.COMPLETED

    @property
    def patience(self) -> float:
        """The seconds until `everstep scale` prints its next progress message or times out."""
        return max(0.0, min(PROGRESS_SECONDS, self._began + self._seconds - time.monotonic()))

    def still_waiting(self, how: str) -> None:
        """Print the time waited and the status message `how`, or give up after the timeout."""

        waited = time.monotonic() - self._began
        if waited < self._seconds:
            typer.echo(f"Waited {duration(round(waited))} so far. {how}")
        else:
            self.give_up(
                f"--timeout {self._seconds:g} has expired, but the request stays in effect. {how}"
            )

    def give_up(self, why: str) -> None:
        """Stop waiting for the job to reach the requested number of replicas, and print `why`."""
        typer.echo(why, err=True)
        self.code = ExitCode.UNANSWERED


def _consequences(config: RunConfig, replicas: int, adds_agents: bool) -> Iterator[str]:
    """Yield instructions and warnings for the user about the requested number of replicas."""

    cluster = config.cluster
    parallel = config.parallel
    nodes = nodes_for(cluster, parallel, replicas)
    last = nodes_for(cluster, parallel) - 1
    if adds_agents:
        yield (
            f"This size needs {counted(nodes, 'node')}. If the job has fewer, start `everstep "
            f"agent --node N` on more hosts, with an unused N up to {last}."
        )
    if (
        replicas * parallel.tensor * parallel.pipeline
        <= cluster.devices_per_node
        < parallel.devices
    ):
        yield (
            "WARNING: At this size no other node has a copy of the state, so a failure may cost "
            "the steps since the last checkpoint."
        )


def scale_through_directory(run_dir: Path, progress: ScaleProgress) -> None:
    """Send a scale request through a job's run directory, and follow its progress."""
    job = RunningJob(run_dir)
    stats = job.stats
    progress.config = job.config
    job.listener = progress.listen
    is_launched = (run_dir / LOCK).exists()
    progress.adds_agents = not is_launched and not (run_dir / "allocations").exists()
    job.request(progress.request)
    while not job.wait(lambda: progress.code is not None, progress.patience):
        if job.is_over:
            progress.give_up(f"The job ended first. {outcome_line(stats.condition, stats.reason)}")
        else:
            nodes = counted(sum(map(bool, stats.ready.values())), "node")
            progress.still_waiting(f"The job is {stats.condition}, with ready workers on {nodes}.")
    if progress.code is ExitCode.COMPLETED and stats.condition == "degraded":
        typer.echo(f"WARNING: The job lacks GPUs. See `everstep status {run_dir}`.")
    if progress.free and is_launched:
        seconds = job.config.health.drain_timeout_seconds
        has_left = job.wait(lambda: not any(map(stats.ready.get, progress.free)), seconds)
        typer.echo(f"The launcher {'has stopped' if has_left else 'is stopping'} the free nodes.")
    elif progress.free and progress.adds_agents:
        _say_how_to_free()


def scale_through_store(config: RunConfig, progress: ScaleProgress) -> None:
    """Send a scale request through a job's etcd, and follow its progress."""
    if not config.store.endpoints:
        raise ValueError(
            "The job has no store.endpoints. Give its run directory instead of the job file."
        )
    progress.config = config

    async def ask() -> None:
        async with (
            open_store(config.store, Path(os.devnull)) as store,
            scale_answers(store, config.job, progress.request) as entries,
        ):
            while progress.code is None:
                try:
                    entry = await asyncio.wait_for(entries.get(), progress.patience)
                except TimeoutError:
                    progress.still_waiting("Run `everstep status` to see how the job is doing.")
                    continue
                progress.listen(entry)
                if isinstance(entry, FinishEntry):
                    progress.give_up(
                        f"The job ended first. {outcome_line(entry.outcome, entry.reason)}"
                    )

    asyncio.run(ask())
    if progress.free:
        _say_how_to_free()


def _say_how_to_free() -> None:
    typer.echo(
        "Stop the agents of the free nodes with SIGTERM, which does not count as a failure. Until "
        "then, these nodes are spares."
    )
