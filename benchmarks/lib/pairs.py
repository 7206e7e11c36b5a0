"""Two jobs that train at the same time, in turns, so that a ratio of their speeds can be trusted.

A shared machine drifts by ten times what is to be measured. So two jobs have turns of a second
(`benchmarks.lib.turns`), and a pair gives one ratio: of the seconds that the same steps took of the
turns of either. A second ratio, of the processor seconds of all processes, leaves out what other
guests of the host took of the cores. Either scatters by a hundredth, so several pairs are started,
each in the other order than the one before: who starts first is slower by a hundredth and more,
even in kernels that both jobs share. So it is two pairs, one in either order, that give a figure.

The first steps are dropped, and a step ends when the last rank that reports it at once has done it.
"""

from __future__ import annotations

import subprocess
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass
from itertools import accumulate
from math import ceil, inf, sqrt
from pathlib import Path
from statistics import mean, median, stdev
from typing import Any

from rich.table import Table

from benchmarks.lib.common import (
    DEMO_CONFIG,
    PROGRESS_SECONDS,
    BenchmarkError,
    command,
    everstep_command,
    line_count,
    log_tail,
    progress,
    read_lines,
    wait_for,
)
from benchmarks.lib.turns import Turns

SHAPE = (
    "model.hidden_size=256",
    "model.ffn_hidden_size=688",
    "train.seq_length=128",
    "train.micro_batch_size=2",
    "train.dtype=float32",
    "train.weights_digest_every=0",
    # Far longer than everstep stands still, the other job's start included. Its agent never sees a
    # worker stopped, as it stops first and goes on last.
    "health.heartbeat_timeout_seconds=300",
    "health.progress_floor_seconds=300",
    "health.progress_initial_seconds=300",
)
"""Overrides of the demo's job, for one that runs in turns."""

STEPS = "steps.jsonl"
WITH, WITHOUT = "with", "without"
FIRST_TURN_STEPS = 5
DROPPED_STEPS = 8
"""Those of the first turn, which begins with the start of the job, and of the first seconds."""

SPARE_STEPS = 0.2
"""Of the steps that count: what the faster job does while the slower one ends its last."""

LEAST_SPARE_STEPS = 10
START_SECONDS = 120.0
TURN_SECONDS = 1.0
POLL_SECONDS = 0.1


@dataclass(frozen=True, slots=True)
class Job:
    """One of the two jobs: a command that adds a line to the file `steps` with each step."""

    name: str
    process: subprocess.Popen[bytes]
    log: Path
    steps: Path
    turns: Turns

    def progress(self) -> str:
        """How far it is."""
        return f"{self.name}: {line_count(self.steps)} steps done"

    def check(self, deadline: float) -> None:
        """Raises BenchmarkError if it ended, or `deadline` (of time.monotonic) is over."""
        if self.process.poll() is not None or time.monotonic() > deadline:
            raise BenchmarkError(f"{self.progress()}, then no more:\n{log_tail(self.log)}")


@dataclass(frozen=True, slots=True)
class Done:
    """What a job did.

    Attributes:
        had: seconds that the job had had of its turns at the end of each step that counts, and of
            the last before them.
        used: processor seconds of all of its processes at the same moments.
    """

    had: list[float]
    used: list[float]

    @property
    def speed(self) -> float:
        """Steps per second of the job's turns."""
        return (len(self.had) - 1) / (self.had[-1] - self.had[0])

    @property
    def frugality(self) -> float:
        """Steps per processor second."""
        return (len(self.used) - 1) / (self.used[-1] - self.used[0])


def steps_of_job(counted: int) -> int:
    """How many steps a job must have so that this many count."""
    return DROPPED_STEPS + counted + max(LEAST_SPARE_STEPS, ceil(SPARE_STEPS * counted))


def run_in_turns(
    commands: Mapping[str, tuple[Sequence[str], Path]], counted: int
) -> dict[str, Job]:
    """Run jobs to their ends, in turns until all have done the steps that count.

    `commands` has the command line and the folder of each by its name, in the order in which they
    start and have their turns.
    """
    with ExitStack() as stack:
        jobs = {
            name: stack.enter_context(_stopped_job(name, *each)) for name, each in commands.items()
        }
        _take_turns(list(jobs.values()), DROPPED_STEPS + counted)
        for job in jobs.values():
            job.turns.release()
        for job in jobs.values():
            wait_for(job.process, job.log, job.progress)
    return jobs


@contextmanager
def _stopped_job(name: str, arguments: Sequence[str], folder: Path) -> Iterator[Job]:
    """A job that has done its first steps and stands still; nothing of it is left afterwards."""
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
            # A process that stands still would not hear that it is to end.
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
    """What `job` did in the steps that count; `ended_at`: when each of its steps did."""
    ends = ended_at[DROPPED_STEPS - 1 : DROPPED_STEPS + counted]
    had, used = ([of(moment) for moment in ends] for of in (job.turns.had, job.turns.used))
    return Done(had, used)


def done_by_everstep(job: Job, counted: int) -> Done:
    """The same of a job of `everstep run`, by the files of its run."""
    steps = read_lines(job.steps)
    ends = _everstep_ends(read_lines(job.steps.with_name("journal.jsonl")), steps)
    return done_by(job, ends, counted)


def run_everstep_pair(
    settings: Mapping[str, Sequence[str]], counted: int, scratch: Path
) -> dict[str, Done]:
    """Run the demo's job with each of the settings, by name; the first one is started first."""
    of_size = ("train.global_batch_size=8", f"train.steps={steps_of_job(counted)}")
    commands = {}
    for name, overrides in settings.items():
        folder = scratch / name
        folder.mkdir(parents=True)
        commands[name] = everstep_command(DEMO_CONFIG, (*overrides, *of_size), folder), folder
    jobs = run_in_turns(commands, counted)
    return {name: done_by_everstep(job, counted) for name, job in jobs.items()}


def _everstep_ends(
    journal: Sequence[dict[str, Any]], steps: Sequence[dict[str, Any]]
) -> list[float]:
    """When each step ended, by the monotonic clock of this host, on which the job ran."""
    start = next(entry for entry in journal if entry["event"] == "start")
    first, *later = [entry["at"] for entry in journal if entry["event"] == "resumed"]
    if later:
        raise BenchmarkError(f"everstep had to recover {len(later)} times: see its journal")
    return list(
        accumulate((step["seconds"] for step in steps[1:]), initial=first - start["booted_at"])
    )


def cost_table(
    title: str,
    pairs: int,
    counted: int,
    least_speed: float,
    scratch: Path,
    settings: Callable[[], AbstractContextManager[Mapping[str, Sequence[str]]]],
) -> Table:
    """The speed of jobs WITH something, beside those WITHOUT it. `settings` gives those of a pair,
    by these names, while it runs; `counted` steps of each job count."""
    table = Table(title=title)
    for name in ("pair", "with, steps/s", "without, steps/s", "ratio", "of CPU time"):
        table.add_column(name, justify="right")
    ratios, ratios_of_use = [], []
    for number in range(1, pairs + 1):
        progress(f"pair {number} of {pairs}")
        order = (WITH, WITHOUT) if number % 2 else (WITHOUT, WITH)
        with settings() as found:
            ordered = {name: found[name] for name in order}
            done = run_everstep_pair(ordered, counted, scratch / f"pair{number}")
        ratios.append(done[WITH].speed / done[WITHOUT].speed)
        ratios_of_use.append(done[WITH].frugality / done[WITHOUT].frugality)
        speeds = (f"{done[name].speed:.3f}" for name in (WITH, WITHOUT))
        table.add_row(str(number), *speeds, f"{ratios[-1]:.4f}", f"{ratios_of_use[-1]:.4f}")
    verdict = "met" if mean(ratios_of_use) >= least_speed else "missed"
    table.caption = (
        f"ratio: {mean_text(ratios)}; of CPU time: {mean_text(ratios_of_use)}; "
        f"target >= {least_speed}: {verdict}"
    )
    return table


def mean_text(ratios: Sequence[float]) -> str:
    """The mean, and its error as the figures of both orders together show it."""
    both_orders = [mean(two) for two in zip(ratios[::2], ratios[1::2], strict=True)]
    error = stdev(both_orders) / sqrt(len(both_orders))
    return f"mean {mean(ratios):.4f} +- {error:.4f}, median {median(ratios):.4f}"
