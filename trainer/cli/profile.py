"""`everstep profile`: have ranks of a running job record a trace, and say where it is."""

from __future__ import annotations

import math
import re
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Annotated
from uuid import uuid4

import typer

from everstep.trainer.cli.exit_codes import ExitCode, refuse
from everstep.trainer.cli.options import refusing

if TYPE_CHECKING:
    from everstep.elastic.protocol.journal.job import ProfileEntry
    from everstep.elastic.protocol.profiles import ProfileRequested
    from everstep.trainer.cli.running_job import RunningJob

MOST_STEPS = 50
"""A trace is held in memory, and grows by up to hundreds of megabytes with each step."""
LEAD_STEPS, LEAD_SECONDS = 3, 3.0
"""Several ranks begin so much later, so that all have the request before the same step."""
PROGRESS_SECONDS = 5.0


def profile(
    run_dir: Annotated[
        Path, typer.Argument(help="Directory of a running job.", show_default=False)
    ],
    steps: Annotated[int, typer.Option(min=1, max=MOST_STEPS, help="Steps to record.")] = 3,
    rank: Annotated[
        list[str] | None,
        typer.Option(
            metavar="RANKS",
            help="Global ranks, as 4, 0,4, 0-7 or all; may be repeated.",
            show_default="0",
        ),
    ] = None,
    timeout: Annotated[
        float | None, typer.Option(min=0, metavar="SECONDS", help="Stop waiting then.")
    ] = None,
) -> None:
    """Record a torch profiler trace of the next steps of a running job, on either loop.

    Each rank writes its CPU operators and CUDA kernels to a file under RUN_DIR/logs, which Perfetto
    opens. The losses do not change. Training pauses while torch exports the trace, and that takes
    longer with more steps.

    Exit codes: 0 all traces are written; 2 refused; 4 a rank has no trace, as after a failure; 6
    the job ended or fell silent first, or the timeout is over.
    """
    from everstep.trainer.cli.running_job import RunningJob

    try:
        with refusing(ValueError, OSError):
            job = RunningJob(run_dir)
            following = _Following(job, math.inf if timeout is None else timeout)
            following.wait(lambda: job.figures.phase == "running" and job.figures.line)
            following.ask(_request(job, rank or ["0"], steps))
    except KeyboardInterrupt:
        typer.echo(f"ranks that have the request still write to {run_dir / 'logs'}", err=True)
        raise typer.Exit(ExitCode.INTERRUPTED) from None
    raise typer.Exit(following.conclude())


def _request(job: RunningJob, words: list[str], steps: int) -> ProfileRequested:
    from everstep.elastic.protocol.profiles import ProfileRequested

    figures, ranks = job.figures, set[int]()
    for word in ",".join(words).split(","):
        spelled = f"0-{figures.active - 1}" if word == "all" else word.strip()
        if not (found := re.fullmatch(r"(\d{1,9})(?:-(\d{1,9}))?", spelled)):
            refuse(f"--rank {word}: write ranks as 4, 0,4, 0-7 or all")
        first, last = sorted((int(found[1]), int(found[2] or found[1])))
        if last >= figures.active:
            refuse(f"--rank {word}: the job now has the ranks 0 to {figures.active - 1}")
        ranks.update(range(first, last + 1))
    assert figures.plan is not None and figures.line is not None
    seconds = max(figures.time_breakdown.usual_seconds or figures.line["seconds"], 1e-3)
    # On Megatron's loop the ranks are ahead of the newest committed step.
    ahead = LEAD_SECONDS / seconds + figures.time_breakdown.late_steps
    lead = LEAD_STEPS + math.ceil(ahead) if len(ranks) > 1 else 0
    generation, ordered = figures.plan.generation, tuple(sorted(ranks))
    return ProfileRequested(uuid4().int % 10**6, generation, ordered, job.step + lead, steps)


class _Following:
    """Follows a profile in the journal of `job`, for at most so many `seconds`."""

    _request: ProfileRequested

    def __init__(self, job: RunningJob, seconds: float) -> None:
        self._job, self._seconds, self._began = job, seconds, time.monotonic()
        self._ranks: dict[int, ProfileEntry] = {}
        """The newest entry of each rank."""

    def ask(self, request: ProfileRequested) -> None:
        """Send the request, and wait until each of its ranks has a trace or has failed."""
        from everstep.elastic.protocol.journal.job import ProfileEntry
        from everstep.health.formatting import counted

        self._request, self._job.listener = request, self._listen
        what = f"{counted(request.steps, 'step')} of {counted(len(request.ranks), 'rank')}"
        typer.echo(f"asking job {self._job.config.job} for a trace of {what}", err=True)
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
        """Wait with progress; ends the command if that is in vain."""
        from everstep.elastic.run_files.job_stats import Condition
        from everstep.trainer.views.status import status_now

        job, until = self._job, self._began + self._seconds
        while not job.wait(happened, min(PROGRESS_SECONDS, until - time.monotonic())):
            status = status_now(job.figures, job.run_dir)
            states = Counter(each.state for each in self._ranks.values())
            how = f"the job is {status.condition} in step {job.step}"
            how += "".join(f"; ranks {state}: {count}" for state, count in states.items())
            if job.is_over:
                how = f"the job ended first; {status.condition}: {status.reason}"
            elif status.condition is Condition.SILENT and not states["stopping"]:
                how = f"the job does not train; see everstep status {job.run_dir}"
            elif time.monotonic() >= until:
                how = f"--timeout {self._seconds:g} is over, which cancels no profile; {how}"
            else:
                typer.echo(f"waiting for {time.monotonic() - self._began:.0f} s; {how}", err=True)
                continue
            self.conclude()
            typer.echo(how, err=True)
            raise typer.Exit(ExitCode.UNANSWERED)

    def _listen(self, entry: object) -> None:
        from everstep.elastic.protocol.journal.job import ProfileEntry

        if not isinstance(entry, ProfileEntry) or entry.id != self._request.id:
            return
        states = {each.state for each in self._ranks.values()}
        if entry.state == "recording" and states <= {"waiting", "starting"}:
            typer.echo(f"recording {_steps(entry)}", err=True)
        self._ranks[entry.rank] = entry

    def _is_done(self) -> bool:
        from msgspec.structs import replace

        job, plan = self._job, self._job.figures.plan
        if plan is not None and plan.generation != self._request.generation:
            # Only on everstep's loop does a process outlive its generation, and finish its file.
            ready = () if job.config.on_megatron_loop else job.figures.ready.values()
            alive = {member for members in ready for member in members}
            problem = f"a new generation interrupted it ({plan.reason}); run the command again"
            for rank, each in self._ranks.items():
                is_writing = each.state == "writing" and each.member in alive
                if each.state != "written" and not is_writing:
                    self._ranks[rank] = replace(each, state="failed", problem=problem)
        return all(each.state in ("written", "failed") for each in self._ranks.values())

    def conclude(self) -> ExitCode:
        """Say where the traces are, and why others are missing."""
        problems: dict[str, list[str]] = {}
        for rank, each in sorted(self._ranks.items()):
            if each.state == "written":
                typer.echo(f"rank {rank} ({each.member}), {_steps(each)}: {self._place(each)}")
            if each.problem:
                what = "WARNING about the trace" if each.state == "written" else "no trace"
                problems.setdefault(f"{what} of RANKS: {each.problem}", []).append(str(rank))
        for problem, ranks in problems.items():
            named = f"rank{'s' * (len(ranks) > 1)} {', '.join(ranks)}"
            typer.echo(problem.replace("RANKS", named, 1), err=True)
        states = {each.state for each in self._ranks.values()}
        if "written" in states:
            typer.echo("open a trace as it is in https://ui.perfetto.dev or chrome://tracing")
        return ExitCode.FAILED if "failed" in states else ExitCode.COMPLETED

    def _place(self, written: ProfileEntry) -> str:
        """Hosts may mount the run directory elsewhere, or each have their own."""
        here = self._job.run_dir.joinpath(*Path(written.path or "").parts[-3:])
        if here.exists():
            return f"{here} ({here.stat().st_size / 1e6:.1f} MB)"
        return f"{written.host}:{written.path} (not visible here; copy it from that host)"


def _steps(entry: ProfileEntry) -> str:
    first, last = entry.first_step, entry.first_step + entry.steps - 1
    return f"steps {first} to {last}" if last > first else f"step {first}"
