"""What checkpoints cost: the stall of a save, the steps beside it, its bytes, and a restart.

    python -m benchmarks.checkpoint [--quick] [--runs 10] [--seconds 300] [--ranks 4 8]

Theory of operation. Jobs have two replicas and the state of a small model (14 MB) or a larger one
(200 MB), in float32. Systems take turns, and what is compared is always of the same run, as the
speed of a shared machine drifts.

Stalls (`benchmarks.lib.stalls`): how long the training loop stands still for a save, beside a bare
copy of the same tensors by the same ranks, a synchronous save, and the asynchronous ones of torch
and megatron-core. Also the bytes that are written and read.

Steps (`benchmarks.lib.steps_during_saves`): how much slower they are while a save goes on. Writers
take processor time, which costs steps where all cores are busy, as here; so what a save must take
at least is allowed for. With writers that sleep it is as if there were cores for them.

Starts (`benchmarks.lib.restarts`): seconds from the command to the first committed step, with and
without a checkpoint, and from the loss of all copies of a shard in living processes.

Figures are medians, with the least and the most. What takes long has fewer runs. Nothing is
asserted, as a busy machine may miss any target.
"""

from __future__ import annotations

import argparse
import os
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from shutil import rmtree
from statistics import median

from rich.console import Console
from rich.table import Table

from benchmarks.lib.common import BenchmarkError, progress, run_main, scratch_folder
from benchmarks.lib.ranks import rank_server, run_forked
from benchmarks.lib.restarts import Restart, restart, restore
from benchmarks.lib.samples import Budget, figures_table, spread, take_turns, verdict
from benchmarks.lib.stalls import LARGE, REPLICAS, SMALL, Job, measure_stalls
from benchmarks.lib.steps_during_saves import Rounds, by_round, step_beside_saves
from everstep.elastic.agent.spawn import ForkServer

PLAIN_WIDTH = 190
"""Columns of tables that go into a file or a pipe."""

Row = tuple[str, ...]
"""The cells of a table's row."""

PARTS = ("stalls", "steps", "starts")
START_SECONDS = 120.0
"""For a job to start and save."""

LOSSES = 3
"""Times that a job loses all copies of a shard."""

LOSSES_SECONDS = 900.0
"""For a job to live through them."""

LAST_ROUND_SECONDS = 300.0
"""For ranks to end the steps that they have begun, or they hang."""

MOST_SLOWDOWN = 0.10
MOST_OVER_COLD = 1.2


def main() -> None:
    """Measure and print."""
    options = _options()
    budget = Budget(options.runs, options.seconds)
    console = Console() if sys.stdout.isatty() else Console(width=PLAIN_WIDTH)
    jobs = [Job(ranks, size) for size in (SMALL, LARGE) for ranks in options.ranks]
    # A start takes seconds, whatever the job: the smallest and the largest show enough.
    ends = [jobs[0], jobs[-1]]
    if options.quick:
        jobs = ends = jobs[:1]
    with scratch_folder() as scratch, rank_server(scratch / "logs") as server:
        if "stalls" in options.parts:
            for job in jobs:
                for table in measure_stalls(job, budget, scratch, server):
                    console.print(table)
        if "steps" in options.parts:
            console.print(_steps(jobs, budget, scratch, server))
        if "starts" in options.parts:
            console.print(_starts(ends, budget, scratch))


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description="What checkpoints cost.")
    parser.add_argument("--runs", type=int, help="runs of each system (default 10; quick 1)")
    parser.add_argument(
        "--seconds", type=float, default=300, help="a system has no run after these (default 300)"
    )
    parser.add_argument(
        "--ranks", type=int, nargs="+", default=[4, 8], help="even numbers (default 4 8)"
    )
    parser.add_argument("--parts", nargs="+", default=PARTS, choices=PARTS)
    parser.add_argument("--quick", action="store_true", help="one small job, to see that all works")
    options = parser.parse_args()
    if options.runs is None:
        options.runs = 1 if options.quick else 10
    if options.runs < 1 or any(ranks < 4 or ranks % REPLICAS for ranks in options.ranks):
        parser.error("--runs must be at least 1, --ranks even and at least 4")
    return options


def _steps(jobs: Sequence[Job], budget: Budget, scratch: Path, server: ForkServer) -> Table:
    cores = len(os.sched_getaffinity(0))
    table = figures_table(
        f"Steps while a checkpoint is saved, on {cores} cores",
        "saves",
        "steps of one",
        "seconds of a step",
        "slower by",
        "writers take of the cores",
        "a save needs at least",
        "at most",
        "",
    )
    for job in jobs:
        _add_rows(table, job, _steps_of(job, cores, budget, scratch, server))
    return table


def _steps_of(
    job: Job, cores: int, budget: Budget, scratch: Path, server: ForkServer
) -> Iterator[Row]:
    sleep_seconds = None
    for writers in ("writers write", "writers sleep"):
        progress(f"steps: {job}, {writers}")
        folder = scratch / f"{job}, {writers}"
        payload = job.payload(folder / "saves")
        arguments = (folder / "logs", payload, budget.runs, budget.seconds, sleep_seconds)
        limit = budget.seconds + LAST_ROUND_SECONDS
        ranks: list[Rounds] = run_forked(
            server, step_beside_saves, job.ranks, *arguments, limit_seconds=limit
        )
        rmtree(folder, ignore_errors=True)
        least = sum(rank.least for rank in ranks) if sleep_seconds is None else 0.0
        written = median(sum(each.written for each in of) for of in by_round(ranks))
        yield f"{job}, {writers}", *_slowdown(ranks, cores, written, least)
        sleep_seconds = written / job.ranks


def _slowdown(ranks: Sequence[Rounds], cores: int, written: float, least: float) -> Iterator[str]:
    """The cells of a job whose writers take `written` processor seconds, and must take `least`."""
    rounds = by_round(ranks)
    steps = [of[0].steps for of in rounds]
    calm = [max(rank.calm for rank in of) for of in rounds]
    saving = [max(rank.saving for rank in of) for of in rounds]
    slower = [busy / free - 1 for busy, free in zip(saving, calm, strict=True)]
    available = cores * median(calm)
    most = MOST_SLOWDOWN + least / available
    yield str(len(rounds))
    yield f"{median(steps):g}"
    yield spread([seconds / number for seconds, number in zip(calm, steps, strict=True)])
    yield f"{spread(slower, 100)} %"
    yield from (f"{share:.1%}" for share in (written / available, least / available, most))
    yield verdict(median(slower), most)


def _starts(jobs: Sequence[Job], budget: Budget, scratch: Path) -> Table:
    table = figures_table(
        "Seconds to the next committed step",
        "runs",
        "cold start",
        "restart from a checkpoint",
        "over a cold start",
        "at most",
        "",
        "restored in living processes",
    )
    for job in jobs:
        _add_rows(table, job, _starts_of(job, budget, scratch))
    return table


def _starts_of(job: Job, budget: Budget, scratch: Path) -> Iterator[Row]:
    def run(_name: str, folder: Path) -> Restart:
        return restart(job.settings, folder / "run", START_SECONDS)

    found, missing = take_turns(("restart",), budget, run, scratch / f"starts, {job}")
    if missing:
        raise BenchmarkError(missing["restart"])
    restarts = found["restart"]
    ratios = [each.again / each.cold for each in restarts]
    progress(f"starts, {job}: losses of all copies")
    losses = min(budget.runs, LOSSES)
    living = restore(job.settings, losses, scratch / f"losses, {job}", LOSSES_SECONDS)
    yield (
        str(job),
        str(len(restarts)),
        spread([each.cold for each in restarts]),
        spread([each.again for each in restarts]),
        spread(ratios),
        f"{MOST_OVER_COLD:g}",
        verdict(median(ratios), MOST_OVER_COLD),
        spread(living),
    )


def _add_rows(table: Table, job: Job, rows: Iterator[Row]) -> None:
    """Add what is measured of a job. If that fails, the figures of other jobs are not lost."""
    try:
        for row in rows:
            table.add_row(*row)
    except BenchmarkError as error:
        progress(str(error))
        table.add_row(str(job), "failed")


if __name__ == "__main__":
    run_main(main)
