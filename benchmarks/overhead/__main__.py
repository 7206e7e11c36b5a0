"""Measure the failure-free overhead of everstep's loop against megatron-core's training step.

    python -m benchmarks.overhead [--parts counts times] [--layouts DP4 EP4] [--sites]

One side is a real `everstep run`. The other side (`stock.py`) uses only megatron-core's model, DDP,
optimizer and schedule. `jobs.py` defines the model.

The part *counts* runs one ordinary step of each side on emulated GPUs, with the distributed
optimizer and one backup copy of each optimizer shard. `tests/emulator/meter.py` defines the counts,
which do not depend on the machine's load.

The part *times* trains both sides in turns on CPUs over gloo, without and with the distributed
optimizer.

The exit code is 1 if a target is missed.
"""

from __future__ import annotations

import argparse
import sys
from pathlib import Path
from statistics import mean

from rich.console import Console
from rich.table import Table

from benchmarks.lib.common import run_main
from benchmarks.lib.pairs import mean_text
from benchmarks.overhead.counts import FIGURES, LAYOUTS, count
from benchmarks.overhead.times import MAX_RATIO, time_pair
from everstep.trainer.selftest.commands import progress, scratch_folder

PARTS = ("counts", "times")
PLAIN_WIDTH = 120


def main() -> None:
    """Measure and print."""
    options, verdicts = _options(), []
    console = Console() if sys.stdout.isatty() else Console(width=PLAIN_WIDTH)
    with scratch_folder() as scratch:
        for layout in options.layouts if "counts" in options.parts else ():
            verdicts.append(_print_counts(console, layout, options.sites, scratch / layout))
        for is_sharded in (False, True) if "times" in options.parts else ():
            verdicts.append(_print_times(console, is_sharded, options, scratch / str(is_sharded)))
    if not all(verdicts):
        sys.exit("everstep missed a target.")


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        "python -m benchmarks.overhead",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument(
        "--parts", nargs="+", choices=PARTS, default=PARTS, help="Parts to run (default: both)."
    )
    parser.add_argument(
        "--layouts",
        nargs="+",
        choices=LAYOUTS,
        default=[*LAYOUTS],
        help="Layouts to count (default: both).",
    )
    parser.add_argument(
        "--sites",
        action="store_true",
        help="List the call sites of all counts, and not only of missed targets.",
    )
    parser.add_argument(
        "--pairs", type=int, default=6, help="Timed runs of each side (default: 6)."
    )
    parser.add_argument("--steps", type=int, default=20, help="Timed steps per run (default: 20).")
    parser.add_argument(
        "--seq-length",
        type=int,
        default=256,
        help="Sequence length of the timed runs (default: 256).",
    )
    options = parser.parse_args()
    if options.pairs < 4 or options.pairs % 2:
        parser.error("--pairs must be even and at least 4.")
    if min(options.steps, options.seq_length) < 1:
        parser.error("--steps and --seq-length must be at least 1.")
    return options


def _print_counts(console: Console, layout: str, all_sites: bool, scratch: Path) -> bool:
    """Print the counts of one layout, and return whether all targets are met."""
    rows = list(count(layout, scratch))
    table = Table("", title=f"One step at {layout}, maximum over the ranks")
    for name in ("everstep", "Megatron", "target", ""):
        table.add_column(name, justify="right")
    for row in rows:
        target = (
            ("", "") if row.target is None else (f"{row.target:g}", _verdict(not row.is_missed))
        )
        table.add_row(FIGURES[row.figure], f"{row.everstep:g}", f"{row.megatron:g}", *target)
    console.print(table)
    for row in rows:
        if all_sites or row.is_missed:
            console.print(f"{FIGURES[row.figure]}:")
            for site, amount in row.sites:
                console.print(f"{amount:10.4g}  {site}", highlight=False)
    return not any(row.is_missed for row in rows)


def _print_times(
    console: Console, is_sharded: bool, options: argparse.Namespace, scratch: Path
) -> bool:
    """Print the step times, and return whether the target is met."""
    title = f"Step time at DP4 on CPUs, {'with' if is_sharded else 'without'} shard_optimizer"
    table = Table(title=title)
    for name in ("pair", "everstep, s", "Megatron, s", "ratio", "ratio of CPU time"):
        table.add_column(name, justify="right")
    ratios, cpu_ratios = [], []
    for number in range(1, options.pairs + 1):
        progress(f"pair {number} of {options.pairs}")
        ours, theirs = time_pair(
            is_sharded, options.seq_length, options.steps, number % 2 == 1, scratch / str(number)
        )
        ratios.append(theirs.speed / ours.speed)
        cpu_ratios.append(theirs.frugality / ours.frugality)
        figures = (1 / ours.speed, 1 / theirs.speed, ratios[-1], cpu_ratios[-1])
        table.add_row(str(number), *(f"{value:.3f}" for value in figures))
    is_met = mean(ratios) <= MAX_RATIO
    console.print(table)
    console.print(f"ratio of CPU time: {mean_text(cpu_ratios)}")
    console.print(f"ratio: {mean_text(ratios)}; target {MAX_RATIO}: {_verdict(is_met)}")
    return is_met


def _verdict(is_met: bool) -> str:
    return "met" if is_met else "missed"


if __name__ == "__main__":
    run_main(main)
