"""Measure the seconds from a failure to the next completed step, for everstep and other systems.

    python -m benchmarks.recovery [--runs 10] [--workers 4 8] [--strikes ...] [--systems ...]

This text covers everstep's loop. `benchmarks.lib.megatron_jobs.recovery` explains --loop megatron,
and `benchmarks.lib.recovery_against` explains --against.

All systems train the model of configs/demo.yaml in float32, with two replicas of CPU workers and no
spare. Each replica has its own node and agent. The faults (`benchmarks.lib.faults`) are:

- SIGKILL, SIGSTOP or an exception in a worker.
- SIGKILL of a node's agent, whose workers then die with it.
- SIGKILL of an agent and its workers at once.

The time ends when the job completes its first step with whichever workers it has. Lost steps are
completed steps that had to be repeated, such as those after the checkpoint that the other systems
save every ten steps.

The kernel kills everstep's workers with their agent, so its node loss is the same as an agent kill.
For everstep, worker faults alternate between replicas and between the phases of a step. For the
other systems, faults hit the last replica in the middle of a step, because their store may run on
the first node.

The other systems (`benchmarks.lib.peers`) train the same model with torch's AdamW
(`benchmarks.lib.bare_model`). If a system is not installed or fails, its cells say so. A run that
completes no step within the limit is printed as "> LIMIT", and a cell is abandoned if its first two
runs complete none. Nothing is asserted, because a busy machine may miss any target.
"""

from __future__ import annotations

import argparse
import math
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from statistics import median

from rich.console import Console
from rich.table import Table

from benchmarks.lib import recovery_against
from benchmarks.lib.common import run_main
from benchmarks.lib.everstep_recovery import PARTS, REPLICAS, PhasedRecovery, shape
from benchmarks.lib.everstep_recovery import measure as measure_everstep
from benchmarks.lib.faults import Cell, Fault, Missing, Recovery, cell_text, median_seconds
from benchmarks.lib.megatron_jobs.recovery import compare as compare_on_megatron_loop
from benchmarks.lib.peers.driver import measure
from benchmarks.lib.peers.systems import PEERS, Peer
from everstep.trainer.config.file import load
from everstep.trainer.config.run import RunConfig
from everstep.trainer.selftest.commands import (
    DEMO_CONFIG,
    RefusedError,
    RunError,
    progress,
    scratch_folder,
)

EVERSTEP = "everstep"
ENDLESS_STEPS = 1_000_000
PLAIN_WIDTH = 200
"""Width of tables that are written to a file or a pipe."""

HOPELESS_RUNS = 2

TARGETS = {
    (Fault.SIGKILL, 4): 0.3,
    (Fault.SIGKILL, 8): 0.5,
    (Fault.SIGSTOP, 4): 2.0,
    (Fault.SIGSTOP, 8): 2.0,
}
"""everstep's target for the median seconds, by fault and number of workers."""

Row = dict[Fault, Cell]


def main() -> None:
    """Measure and print."""
    options = _options()
    console = Console() if sys.stdout.isatty() else Console(width=PLAIN_WIDTH)
    if options.loop == "megatron":
        compare_on_megatron_loop(
            options.runs, options.save_interval, options.start_costs, options.systems, console
        )
        return
    if options.against:
        console.print(
            recovery_against.compare(options.against, options.jobs, options.runs, options.limit)
        )
        return
    peers = [peer for peer in PEERS if _chosen(peer.name, options.systems)]
    for workers in options.workers:
        rows: dict[str, Row] = {}
        phases: dict[Fault, Sequence[PhasedRecovery]] = {}
        with scratch_folder() as scratch:
            if _chosen(EVERSTEP, options.systems):
                phases, rows[EVERSTEP] = _everstep(options, workers, scratch)
            config = load(DEMO_CONFIG, (*shape(workers), f"train.steps={ENDLESS_STEPS}"))
            for peer in peers:
                rows[peer.name] = _row(peer, options, config, scratch / peer.name)
        console.print(_table(rows, options, workers))
        if phases:
            console.print(_phase_table(phases, workers))
        for line in _verdicts(rows, options.strikes, workers):
            console.print(line)


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description="Compare the recovery time of everstep and other systems."
    )
    parser.add_argument(
        "--runs", type=int, default=10, help="Runs per system and fault (default: 10)."
    )
    parser.add_argument(
        "--workers",
        type=int,
        nargs="+",
        default=[4, 8],
        help="Even numbers of workers (default: 4 8).",
    )
    parser.add_argument(
        "--strikes",
        type=Fault,
        nargs="+",
        default=list(Fault),
        choices=list(Fault),
        help="Faults to inject (default: all).",
    )
    names = ", ".join(map(repr, (EVERSTEP, *(peer.name for peer in PEERS))))
    parser.add_argument(
        "--systems",
        nargs="+",
        default=[""],
        help=f"Prefixes of the systems to measure (default: all). The systems are: {names}.",
    )
    parser.add_argument(
        "--limit",
        type=float,
        default=60.0,
        help="Seconds that a run waits for the next step (default: 60).",
    )
    parser.add_argument(
        "--loop",
        choices=(EVERSTEP, "megatron"),
        default=EVERSTEP,
        help="With megatron, compare everstep, torchrun and ft_launcher on a Megatron script, and "
        "ignore --workers, --strikes and --limit.",
    )
    parser.add_argument(
        "--save-interval",
        type=int,
        default=20,
        help="Steps between checkpoints with --loop megatron (default: 20).",
    )
    parser.add_argument(
        "--start-costs",
        type=float,
        default=0.0,
        metavar="FACTOR",
        help="With --loop megatron, let emulated GPUs take FACTOR times the published seconds for "
        "a CUDA context, a communicator and a first step. With 1, a start takes three minutes.",
    )
    parser.add_argument(
        "--against",
        metavar="COMMIT",
        help="Compare with this commit of everstep, and ignore --workers, --strikes and --systems.",
    )
    jobs = list(recovery_against.JOBS)
    parser.add_argument(
        "--jobs",
        nargs="+",
        choices=jobs,
        default=jobs,
        help="Jobs to run with --against (default: all).",
    )
    options = parser.parse_args()
    if options.save_interval < 2:
        parser.error("--save-interval must be at least 2.")
    if not 0 <= options.start_costs <= 1:
        parser.error("--start-costs must be between 0 and 1.")
    if options.runs < 1 or any(workers < 4 or workers % REPLICAS for workers in options.workers):
        parser.error("--runs must be at least 1, and --workers must be even and at least 4.")
    return options


def _chosen(name: str, beginnings: Sequence[str]) -> bool:
    return any(name.startswith(beginning) for beginning in beginnings)


def _everstep(
    options: argparse.Namespace, workers: int, scratch: Path
) -> tuple[dict[Fault, Sequence[PhasedRecovery]], Row]:
    phases: dict[Fault, Sequence[PhasedRecovery]] = {}
    row: Row = {}
    for fault in options.strikes:
        try:
            folder = scratch / f"{EVERSTEP} {fault}"
            found = measure_everstep(fault, workers, options.runs, folder, options.limit)
        except RefusedError:
            row[fault] = Missing("not available")
        except RunError as error:
            row[fault] = _failed(error)
        else:
            phases[fault] = found
            row[fault] = [result.recovery for result in found]
        progress(f"{EVERSTEP}, {fault}: {cell_text(row[fault], options.limit)}")
    return phases, row


def _row(peer: Peer, options: argparse.Namespace, config: RunConfig, scratch: Path) -> Row:
    if (error := peer.import_error()) is not None:
        progress(f"{peer.name} cannot start: {error}. Run `make bench` to install it.")
        return dict.fromkeys(options.strikes, Missing("cannot start"))
    return {fault: _cell(peer, fault, options, config, scratch) for fault in options.strikes}


def _cell(
    peer: Peer, fault: Fault, options: argparse.Namespace, config: RunConfig, scratch: Path
) -> Cell:
    found: list[Recovery] = []
    for number in range(options.runs):
        try:
            folder = scratch / f"{fault} {number}"
            found.append(measure(peer, fault, number, config, folder, options.limit))
        except (RunError, OSError) as error:
            # If a later run fails before its fault, the earlier results are kept.
            if not found:
                return _failed(error)
            progress(str(error))
            continue
        progress(f"{peer.name}, {fault}: {cell_text(found[-1:], options.limit)}")
        if len(found) == HOPELESS_RUNS and all(math.isinf(result.seconds) for result in found):
            break
    return found


def _failed(error: Exception) -> Missing:
    progress(str(error))
    return Missing("failed")


def _table(rows: Mapping[str, Row], options: argparse.Namespace, workers: int) -> Table:
    title = (
        f"Seconds from a failure to the next completed step, {workers} workers: median"
        f" (min .. max) of up to {options.runs} runs, steps lost"
    )
    table = Table(title=title)
    table.add_column("")
    for fault in options.strikes:
        table.add_column(fault.value, justify="right")
    for name, row in rows.items():
        table.add_row(name, *(cell_text(row[fault], options.limit) for fault in options.strikes))
    return table


def _phase_table(phases: Mapping[Fault, Sequence[PhasedRecovery]], workers: int) -> Table:
    table = Table(title=f"{EVERSTEP}'s seconds by phase, {workers} workers: medians")
    table.add_column("")
    for name in PARTS:
        table.add_column(name, justify="right")
    for fault, recoveries in phases.items():
        parts = zip(*(recovery.parts for recovery in recoveries), strict=True)
        table.add_row(fault.value, *(f"{median(part):.3f}" for part in parts))
    return table


def _verdicts(rows: Mapping[str, Row], faults: Sequence[Fault], workers: int) -> list[str]:
    """Return lines that compare everstep with its targets and with the fastest other system."""
    lines = []
    for fault in faults:
        if EVERSTEP not in rows or isinstance(rows[EVERSTEP][fault], Missing):
            continue
        seconds = median_seconds(rows[EVERSTEP][fault])
        if (target := TARGETS.get((fault, workers))) is not None:
            verdict = "met" if seconds <= target else "missed"
            lines.append(f"{fault}, {workers} workers: target {target:g} s: {verdict}")
        others = {name: median_seconds(row[fault]) for name, row in rows.items()}
        del others[EVERSTEP]
        fastest = min(others, key=others.__getitem__, default=None)
        if fastest is not None and math.isfinite(others[fastest]):
            ratio = others[fastest] / seconds
            lines.append(f"{fault}, {workers} workers: {ratio:.1f} x as fast as {fastest}")
    return lines


if __name__ == "__main__":
    run_main(main)
