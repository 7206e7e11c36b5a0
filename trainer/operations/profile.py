"""Sends the request of ``everstep profile`` to a running job, and shows where the traces are."""

from __future__ import annotations

import math
import re
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from uuid import uuid4

import typer
from msgspec.structs import replace

from everstep.elastic.protocol.journal.job import ProfileEntry
from everstep.elastic.protocol.profiles import ProfileRequested
from everstep.elastic.run_files.job_stats import Condition
from everstep.elastic.run_files.time_breakdown import LATE_STEPS
from everstep.health.formatting import counted
from everstep.trainer.launch.exit_codes import ExitCode, outcome_line
from everstep.trainer.operations.running_job import RunningJob
from everstep.trainer.views.status import status_now

# The delay before several ranks start profiling, so that all of them get the request in time to
# start at the same step.
LEAD_STEPS = 3
LEAD_SECONDS = 3.0


PROGRESS_SECONDS = 5.0


def profile_request(job: RunningJob, words: list[str], steps: int) -> ProfileRequested:
    """Return the request to profile the ranks that the `words` of --rank name."""
    stats = job.stats
    ranks = set[int]()
    for word in ",".join(words).split(","):
        spelled = f"0-{stats.active - 1}" if word == "all" else word.strip()
        if not (found := re.fullmatch(r"(\d{1,9})(?:-(\d{1,9}))?", spelled)):
            raise ValueError(f"--rank {word}: Write ranks as 4, as 0,4, as 0-7, or as all.")
        first, last = sorted((int(found[1]), int(found[2] or found[1])))
        if last >= stats.active:
            raise ValueError(
                f"--rank {word}: The job currently has only the ranks 0 to {stats.active - 1}."
            )
        ranks.update(range(first, last + 1))
    assert stats.plan is not None and stats.line is not None
    seconds = max(stats.time_breakdown.usual_seconds or stats.line["seconds"], 1e-3)
    # The ranks are ahead of the newest step that they have reported.
    late = LATE_STEPS if stats.trained else stats.time_breakdown.late_steps
    ahead = LEAD_SECONDS / seconds + late
    lead = LEAD_STEPS + math.ceil(ahead) if len(ranks) > 1 else 0
    generation = stats.plan.generation
    ordered = tuple(sorted(ranks))
    return ProfileRequested(uuid4().int % 10**6, generation, ordered, job.step + lead, steps)


class ProfileProgress:
    """The progress of a profile request, followed in the job's journal for at most `seconds`."""

    _request: ProfileRequested

    def __init__(self, job: RunningJob, seconds: float) -> None:
        self._job = job
        self._seconds = seconds
        self._began = time.monotonic()
        self._ranks: dict[int, ProfileEntry] = {}
        """The newest entry of each rank."""

    def ask(self, request: ProfileRequested) -> None:
        """Send the profile request, and wait until each chosen rank has a trace or has failed."""

        self._request = request
        self._job.listener = self._listen
        steps = counted(request.steps, "iteration")
        what = f"{steps} of {counted(len(request.ranks), 'rank')}"
        typer.echo(f"Asking job {self._job.name} for a trace of {what}.", err=True)
        self._job.request(request)
        for rank in request.ranks:
            waiting = ProfileEntry(
                id=request.id,
                generation=request.generation,
                member="",
                rank=rank,
                state="waiting",
                first_step=request.first_step,
                steps=request.steps,
            )
            self._ranks.setdefault(rank, waiting)
        self.wait(self._is_done)

    def wait(self, happened: Callable[[], object]) -> None:
        """Print the profiling progress until `happened()` returns true.

        The command exits if its timeout expires, or if the job ends or stops training.
        """

        job = self._job
        until = self._began + self._seconds
        while not job.wait(happened, min(PROGRESS_SECONDS, until - time.monotonic())):
            status = status_now(job.stats, job.run_dir)
            states = Counter(trace.state for trace in self._ranks.values())
            how = f"The job is {status.condition} in {job.step_name}."
            how += "".join(f" Ranks {state}: {count}." for state, count in states.items())
            if job.is_over:
                how = f"The job ended first. {outcome_line(status.condition, status.reason)}"
            elif status.condition is Condition.SILENT and not states["stopping"]:
                how = f"The job is not training. See `everstep status {job.run_dir}`."
            elif time.monotonic() >= until:
                how = (
                    f"--timeout {self._seconds:g} has expired, but the profile is not canceled. "
                    f"{how}"
                )
            else:
                typer.echo(f"Waited {time.monotonic() - self._began:.0f} s so far. {how}", err=True)
                continue
            self.conclude()
            typer.echo(how, err=True)
            raise typer.Exit(ExitCode.UNANSWERED)

    def _listen(self, entry: object) -> None:

        if not isinstance(entry, ProfileEntry) or entry.id != self._request.id:
            return
        states = {trace.state for trace in self._ranks.values()}
        if entry.state == "recording" and states <= {"waiting", "starting"}:
            typer.echo(f"Recording {_steps(entry)}.", err=True)
        self._ranks[entry.rank] = entry

    def _is_done(self) -> bool:
        plan = self._job.stats.plan
        if plan is not None and plan.generation != self._request.generation:
            problem = (
                f"The job changed its layout during the profile ({plan.reason}). Run the command "
                "again."
            )
            for rank, trace in self._ranks.items():
                if trace.state != "written":
                    self._ranks[rank] = replace(trace, state="failed", problem=problem)
        return all(trace.state in ("written", "failed") for trace in self._ranks.values())

    def conclude(self) -> ExitCode:
        """Print where the traces are and why others are missing, and return the exit code."""
        problems: dict[str, list[str]] = {}
        for rank, trace in sorted(self._ranks.items()):
            if trace.state == "written":
                steps = _steps(trace)
                typer.echo(f"rank {rank} ({trace.member}), {steps}: {self._location(trace)}")
            if trace.problem:
                what = (
                    "WARNING about the trace" if trace.state == "written" else "There is no trace"
                )
                problems.setdefault(f"{what} of RANKS: {trace.problem}", []).append(str(rank))
        for problem, ranks in problems.items():
            named = f"{'ranks' if len(ranks) > 1 else 'rank'} {', '.join(ranks)}"
            typer.echo(problem.replace("RANKS", named, 1), err=True)
        states = {trace.state for trace in self._ranks.values()}
        if "written" in states:
            typer.echo(
                "Open a trace in https://ui.perfetto.dev or chrome://tracing, without "
                "decompressing it."
            )
        return ExitCode.FAILED if "failed" in states else ExitCode.COMPLETED

    def _location(self, written: ProfileEntry) -> str:
        """Return the path of a profiler trace, with its host if the file is not visible here.

        Other hosts may mount the run directory at a different path, or not share it at all.
        """
        here = self._job.run_dir.joinpath(*Path(written.path or "").parts[-3:])
        if here.exists():
            return f"{here} ({here.stat().st_size / 1e6:.1f} MB)"
        return f"{written.host}:{written.path} (not visible here; copy it from that host)"


def _steps(entry: ProfileEntry) -> str:
    first = entry.first_step + 1
    if entry.steps <= 1:
        return f"iteration {first}"
    return f"iterations {first} to {first + entry.steps - 1}"
