"""Compares the speed of two jobs that train in alternating turns.

The speed of a shared machine drifts by ten times the difference to be measured. So the two jobs
take turns of one second (`benchmarks.lib.turns`), and each pair gives the ratio of their times for
the same steps. A second ratio uses the CPU time of all processes, which excludes other load on the
host.

Both ratios scatter by 1%, so several pairs are run. The job that starts first is at least 1%
slower, even in kernels that both jobs share. The pairs therefore alternate the start order, and two
pairs give one sample.

The first steps are not timed. A step ends when the last rank that reports it immediately has
finished it.
"""

from __future__ import annotations

import subprocess
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from itertools import accumulate
from math import ceil, inf, sqrt
from pathlib import Path
from statistics import mean, median, stdev
from typing import Any

from benchmarks.lib.turns import Turns
from everstep.trainer.selftest.commands import (
    PROGRESS_SECONDS,
    RunError,
    command,
    line_count,
    log_tail,
    progress,
    read_lines,
    wait_for,
)

STEPS = "steps.jsonl"
FIRST_TURN_STEPS = 5
DROPPED_STEPS = 8
"""Number of untimed steps: those of the first turn, which includes startup, and a few more."""

SPARE_STEPS = 0.2
"""Extra steps, as a fraction of the timed ones, that keep the faster job busy until both are done.
"""

MIN_SPARE_STEPS = 10
START_SECONDS = 120.0
TURN_SECONDS = 1.0
POLL_SECONDS = 0.1


@dataclass(frozen=True, slots=True)
class Job:
    """One of the two jobs: a command that appends a line to the file `steps` after each step."""

    name: str
    process: subprocess.Popen[bytes]
    log: Path
    steps: Path
    turns: Turns

    def progress(self) -> str:
        """Return a progress line."""
        return f"{self.name}: {line_count(self.steps)} steps done"

    def check(self, deadline: float) -> None:
        """Raise RunError if the job has exited, or if the monotonic `deadline` has passed."""
        if self.process.poll() is not None or time.monotonic() > deadline:
            raise RunError(
                f"{self.progress()}, and then the job stopped. Its log ends "
                f"with:\n{log_tail(self.log)}"
            )


@dataclass(frozen=True, slots=True)
class Done:
    """A job's times at the start of its first timed step, and at the end of each timed step."""

    had: list[float]
    """Seconds for which the job had run in its turns."""
    used: list[float]
    """CPU seconds that all the job's processes had used."""

    @property
    def speed(self) -> float:
        """Steps per second of the job's turns."""
        return (len(self.had) - 1) / (self.had[-1] - self.had[0])

    @property
    def frugality(self) -> float:
        """Steps per CPU second."""
        return (len(self.used) - 1) / (self.used[-1] - self.used[0])


def steps_of_job(counted: int) -> int:
    """Return the number of steps that a job needs in order to have `counted` timed steps."""
    return DROPPED_STEPS + counted + max(MIN_SPARE_STEPS, ceil(SPARE_STEPS * counted))


def run_in_turns(
    commands: Mapping[str, tuple[Sequence[str], Path]], counted: int
) -> dict[str, Job]:
    """Run jobs in turns until all have finished their timed steps, and then let them complete.

    `commands` maps each job's name to its command line and directory. The jobs start and take turns
    in that order.
    """
    with ExitStack() as stack:
        jobs = {
            name: stack.enter_context(_stopped_job(name, *line_and_folder))
            for name, line_and_folder in commands.items()
        }
        _take_turns(list(jobs.values()), DROPPED_STEPS + counted)
        for job in jobs.values():
            job.turns.release()
        for job in jobs.values():
            wait_for(job.process, job.log, job.progress)
    return jobs


@contextmanager
def _stopped_job(name: str, arguments: Sequence[str], folder: Path) -> Iterator[Job]:
    """Start a job, pause it after its first steps, and yield it. The job is killed afterwards."""
    log = folder.with_suffix(".log")
    progress(f"{name} starts")
    with command(arguments, log) as process:
        job = Job(name, process, log, folder / STEPS, Turns(process.pid))
        try:
            deadline = time.monotonic() + START_SECONDS
            while line_count(job.steps) < FIRST_TURN_STEPS:
                job.check(deadline)
                time.sleep(POLL_SECONDS)
            job.turns.stop()
            yield job
        finally:
            # A stopped process would not handle SIGTERM.
            job.turns.release()


def _take_turns(jobs: Sequence[Job], steps: int) -> None:
    shown_at = time.monotonic()
    while min(line_count(job.steps) for job in jobs) < steps:
        for job in jobs:
            job.check(deadline=inf)
            job.turns.begin()
            time.sleep(TURN_SECONDS)
            job.turns.stop()
        if time.monotonic() - shown_at > PROGRESS_SECONDS:
            shown_at = time.monotonic()
            progress(", ".join(job.progress() for job in jobs))


def done_by(job: Job, ended_at: Sequence[float], counted: int) -> Done:
    """Return the times of a job's timed steps. `ended_at` has the end time of each of its steps."""
    ends = ended_at[DROPPED_STEPS - 1 : DROPPED_STEPS + counted]
    had, used = ([of(moment) for moment in ends] for of in (job.turns.had, job.turns.used))
    return Done(had, used)


def done_by_everstep(job: Job, counted: int) -> Done:
    """Return the times of the timed steps of an `everstep run` job, from the run's files."""
    steps = read_lines(job.steps)
    ends = _everstep_ends(read_lines(job.steps.with_name("journal.jsonl")), steps)
    return done_by(job, ends, counted)


def _everstep_ends(
    journal: Sequence[dict[str, Any]], steps: Sequence[dict[str, Any]]
) -> list[float]:
    """Return the end time of each step, by the monotonic clock of this host."""
    start = next(entry for entry in journal if entry["event"] == "start")
    first, *later = [entry["at"] for entry in journal if entry["event"] == "resumed"]
    if later:
        raise RunError(f"everstep had to recover {len(later)} times. See its journal.")
    return list(
        accumulate((step["seconds"] for step in steps[1:]), initial=first - start["booted_at"])
    )


def mean_text(ratios: Sequence[float]) -> str:
    """Format the mean and median of `ratios`, with the standard error over both start orders."""
    both_orders = [mean(two) for two in zip(ratios[::2], ratios[1::2], strict=True)]
    error = stdev(both_orders) / sqrt(len(both_orders))
    return f"mean {mean(ratios):.4f} +- {error:.4f}, median {median(ratios):.4f}"
