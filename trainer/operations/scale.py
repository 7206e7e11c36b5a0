"""``everstep scale``: sends a request for a number of replicas, and shows its progress."""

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
from everstep.trainer.launch.exit_codes import ExitCode
from everstep.trainer.operations.running_job import RunningJob
from everstep.trainer.views.live import describe
from everstep.trainer.views.progress_text import size_asked

PROGRESS_SECONDS = 15.0


class ScaleProgress:
    """Shows what becomes of a `request`. `code` is the command's, once that is known."""

    config: RunConfig

    def __init__(self, request: ScaleRequested, waits: bool, seconds: float) -> None:
        self.request, self._waits = request, waits
        self.code: ExitCode | None = None
        self.adds_agents = True
        """Whether the user starts and stops the job's agents, and no launcher or allocation."""
        self.free: list[int] = []
        self._is_accepted = False
        self._began, self._seconds = time.monotonic(), seconds

    def listen(self, entry: object) -> None:
        """Take an entry of the journal."""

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
                self.give_up(f"another request has replaced this one ({entry.reason})")
            case ScaleRevertedEntry():
                typer.echo(describe(entry), err=True)
                self.code = ExitCode.FAILED
            case ScaledEntry():
                typer.echo(describe(entry))
                if entry.replicas == wanted:
                    self.code, self.free = ExitCode.COMPLETED, list(entry.free)
            case QuiesceEntry():
                typer.echo(entry.reason)
            case (
                PlanEntry()
                | FailureEntry()
                | ReplacementAwaitedEntry()
                | WaitingForDevicesEntry()
                | ScriptErrorEntry()
            ):
                typer.echo(describe(entry, self.config.script.loop))

    def _accepted(self) -> None:

        self._is_accepted, wanted = True, self.request.replicas
        typer.echo(size_asked(wanted, self.request.reason))
        for line in _consequences(self.config, wanted, self.adds_agents) if wanted else ():
            typer.echo(line)
        if not (wanted and self._waits):
            self.code = ExitCode.COMPLETED

    @property
    def patience(self) -> float:
        """The seconds until `still_waiting` is due."""
        return max(0.0, min(PROGRESS_SECONDS, self._began + self._seconds - time.monotonic()))

    def still_waiting(self, how: str) -> None:
        """Say `how` the job is doing, or give up if the time is over."""

        waited = time.monotonic() - self._began
        if waited < self._seconds:
            typer.echo(f"waiting for {duration(round(waited))}; {how}")
        else:
            self.give_up(f"--timeout {self._seconds:g} is over, and the request stays; {how}")

    def give_up(self, why: str) -> None:
        """The job will not have the size before the command ends."""
        typer.echo(why, err=True)
        self.code = ExitCode.UNANSWERED


def _consequences(config: RunConfig, replicas: int, adds_agents: bool) -> Iterator[str]:
    """What a user must do or know about a size."""

    cluster, parallel = config.cluster, config.parallel
    nodes, last = nodes_for(cluster, parallel, replicas), nodes_for(cluster, parallel) - 1
    if adds_agents:
        yield (
            f"that takes {counted(nodes, 'node')}; if the job has fewer, start "
            f"`everstep agent --node N` on others, with an unused N up to {last}"
        )
    if config.on_megatron_loop:
        devices = replicas * parallel.tensor * parallel.pipeline
        is_single = devices <= cluster.devices_per_node < parallel.devices
    else:
        is_single = replicas == (parallel.ep_group if parallel.shares_experts else 1)
    if is_single and replicas < parallel.replicas:
        yield (
            "WARNING: at this size no other node has a copy of the state, so a failure may cost "
            "the steps since the last checkpoint"
        )


def scale_through_directory(run_dir: Path, answers: ScaleProgress) -> None:

    job = RunningJob(run_dir)
    figures, answers.config, job.listener = job.figures, job.config, answers.listen
    is_launched = (run_dir / LOCK).exists()
    answers.adds_agents = not is_launched and not (run_dir / "allocations").exists()
    job.request(answers.request)
    while not job.wait(lambda: answers.code is not None, answers.patience):
        if job.is_over:
            answers.give_up(f"the job ended first; {figures.condition}: {figures.reason}")
        else:
            nodes = counted(sum(map(bool, figures.ready.values())), "node")
            answers.still_waiting(f"the job is {figures.condition}, with ready workers on {nodes}")
    if answers.code is ExitCode.COMPLETED and figures.condition == "degraded":
        typer.echo(f"WARNING: the job lacks GPUs; see everstep status {run_dir}")
    if answers.free and is_launched:
        seconds = job.config.health.drain_timeout_seconds
        has_left = job.wait(lambda: not any(map(figures.ready.get, answers.free)), seconds)
        typer.echo(f"the launcher {'has stopped' if has_left else 'stops'} the free nodes")
    elif answers.free and answers.adds_agents:
        _say_how_to_free()


def scale_through_store(config: RunConfig, answers: ScaleProgress) -> None:

    if not config.store.endpoints:
        raise ValueError(
            f"job {config.job} has no store.endpoints; give the directory of its run instead"
        )
    answers.config = config

    async def ask() -> None:
        async with (
            open_store(config.store, Path(os.devnull)) as store,
            scale_answers(store, config.job, answers.request) as entries,
        ):
            while answers.code is None:
                try:
                    entry = await asyncio.wait_for(entries.get(), answers.patience)
                except TimeoutError:
                    answers.still_waiting("everstep status shows how the job is doing")
                    continue
                answers.listen(entry)
                if isinstance(entry, FinishEntry):
                    answers.give_up(f"the job ended first; {entry.outcome}: {entry.reason}")

    asyncio.run(ask())
    if answers.free:
        _say_how_to_free()


def _say_how_to_free() -> None:
    typer.echo("end their agents with SIGTERM, which is no failure; until then they are spares")
