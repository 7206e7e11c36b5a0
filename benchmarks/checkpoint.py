"""Measure the cost of checkpoints: save stalls, slower steps, bytes written, and restart time.

    python -m benchmarks.checkpoint [--quick] [--runs 10] [--seconds 300] [--ranks 4 8]

Each job has two replicas and 14 MB or 200 MB of float32 state. The speed of a shared machine
drifts, so the systems take turns, and only results of the same run are compared.

The part *stalls* (`benchmarks.lib.stalls`) measures how long a save blocks the training loop. The
baselines are a plain copy of the same tensors, a synchronous save, and the asynchronous saves of
torch and megatron-core. This part also counts the bytes that are written and read.

The part *steps* (`benchmarks.lib.steps_during_saves`) measures how much slower steps are during a
save. Writers need CPU time, which slows training when all cores are busy, so the target allows for
the minimum CPU time of a save. Writers that only sleep simulate a machine with idle cores.

The part *starts* (`benchmarks.lib.restarts`) measures the seconds from the command to the first
committed step, with and without a checkpoint. It also times the recovery after all in-memory copies
of a shard are lost.

Results are medians, with the minimum and maximum. Slow systems get fewer runs. Nothing is asserted,
because a busy machine may miss any target.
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

from benchmarks.lib.common import run_main
from benchmarks.lib.restarts import Restart, restart, restore
from benchmarks.lib.samples import Budget, results_table, spread, take_turns, verdict
from benchmarks.lib.stalls import LARGE, REPLICAS, SMALL, Job, measure_stalls
from benchmarks.lib.steps_during_saves import Rounds, by_round, step_beside_saves
from everstep.elastic.agent.spawn import ForkServer
from everstep.trainer.selftest.commands import RunError, progress, scratch_folder
from everstep.trainer.selftest.ranks import rank_server, run_forked

PLAIN_WIDTH = 190
"""Width of tables that are written to a file or a pipe."""

Row = tuple[str, ...]
"""The cells of a table's row."""

PARTS = ("stalls", "steps", "starts")
START_SECONDS = 120.0
"""Time limit for a job to start and save."""

LOSSES = 3
"""Number of times that a job loses all copies of a shard."""

LOSSES_SECONDS = 900.0
"""Time limit for a job to recover from all `LOSSES`."""

LAST_ROUND_SECONDS = 300.0
"""Time limit for the ranks to finish their last round, after which they count as hung."""

MAX_SLOWDOWN = 0.10
MAX_OVER_COLD = 1.2


def main() -> None:
    """Measure and print."""
    options = _options()
    budget = Budget(options.runs, options.seconds)
    console = Console() if sys.stdout.isatty() else Console(width=PLAIN_WIDTH)
    jobs = [Job(ranks, size) for size in (SMALL, LARGE) for ranks in options.ranks]
    # Every job takes seconds to start, so only the smallest and the largest are measured.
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
    parser = argparse.ArgumentParser(description="Measure the cost of checkpoints.")
    parser.add_argument(
        "--runs", type=int, help="Runs per system (default: 10, or 1 with --quick)."
    )
    parser.add_argument(
        "--seconds",
        type=float,
        default=300,
        help="Time after which a system starts no new run (default: 300).",
    )
    parser.add_argument(
        "--ranks", type=int, nargs="+", default=[4, 8], help="Even numbers of ranks (default: 4 8)."
    )
    parser.add_argument("--parts", nargs="+", default=PARTS, choices=PARTS)
    parser.add_argument("--quick", action="store_true", help="Run one small job as a smoke test.")
    options = parser.parse_args()
    if options.runs is None:
        options.runs = 1 if options.quick else 10
    if options.runs < 1 or any(ranks < 4 or ranks % REPLICAS for ranks in options.ranks):
        parser.error("--runs must be at least 1, and --ranks must be even and at least 4.")
    return options


def _steps(jobs: Sequence[Job], budget: Budget, scratch: Path, server: ForkServer) -> Table:
    cores = len(os.sched_getaffinity(0))
    table = results_table(
        f"Steps while a checkpoint is saved, on {cores} cores",
        "saves",
        "steps per save",
        "seconds per step",
        "slower by",
        "writers' CPU use",
        "minimum CPU use",
        "target",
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
        written = median(sum(result.written for result in of) for of in by_round(ranks))
        yield f"{job}, {writers}", *_slowdown(ranks, cores, written, least)
        sleep_seconds = written / job.ranks


def _slowdown(ranks: Sequence[Rounds], cores: int, written: float, least: float) -> Iterator[str]:
    """Yield a job's table cells. Its writers used `written` CPU seconds, and need at least
    `least`."""
    rounds = by_round(ranks)
    steps = [of[0].steps for of in rounds]
    calm = [max(rank.calm for rank in of) for of in rounds]
    saving = [max(rank.saving for rank in of) for of in rounds]
    slower = [busy / free - 1 for busy, free in zip(saving, calm, strict=True)]
    available = cores * median(calm)
    most = MAX_SLOWDOWN + least / available
    yield str(len(rounds))
    yield f"{median(steps):g}"
    yield spread([seconds / number for seconds, number in zip(calm, steps, strict=True)])
    yield f"{spread(slower, 100)} %"
    yield from (f"{share:.1%}" for share in (written / available, least / available, most))
    yield verdict(median(slower), most)


def _starts(jobs: Sequence[Job], budget: Budget, scratch: Path) -> Table:
    table = results_table(
        "Seconds to the next committed step",
        "runs",
        "cold start",
        "restart from a checkpoint",
        "restart / cold start",
        "target",
        "",
        "rollback without a restart",
    )
    for job in jobs:
        _add_rows(table, job, _starts_of(job, budget, scratch))
    return table


def _starts_of(job: Job, budget: Budget, scratch: Path) -> Iterator[Row]:
    def run(_name: str, folder: Path) -> Restart:
        return restart(job.settings, folder / "run", START_SECONDS)

    found, missing = take_turns(("restart",), budget, run, scratch / f"starts, {job}")
    if missing:
        raise RunError(missing["restart"])
    restarts = found["restart"]
    ratios = [times.again / times.cold for times in restarts]
    progress(f"starts, {job}: losing all copies of a shard")
    losses = min(budget.runs, LOSSES)
    living = restore(job.settings, losses, scratch / f"losses, {job}", LOSSES_SECONDS)
    yield (
        str(job),
        str(len(restarts)),
        spread([times.cold for times in restarts]),
        spread([times.again for times in restarts]),
        spread(ratios),
        f"{MAX_OVER_COLD:g}",
        verdict(median(ratios), MAX_OVER_COLD),
        spread(living),
    )


def _add_rows(table: Table, job: Job, rows: Iterator[Row]) -> None:
    """Add a job's rows, or a row that says "failed", so that the other jobs' results are kept."""
    try:
        for row in rows:
            table.add_row(*row)
    except RunError as error:
        progress(str(error))
        table.add_row(str(job), "failed")


if __name__ == "__main__":
    run_main(main)
