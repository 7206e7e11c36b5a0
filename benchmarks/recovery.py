"""Measure the seconds from a SIGKILL until the failed step is done, under several launchers.

    python -m benchmarks.recovery [--runs 10] [--save-interval 20] [--start-costs 1]

everstep, torchrun and nvidia-resiliency-ext's ft_launcher run the same script with the same flags
on two ranks. The last rank is killed in the middle of a step, halfway between two checkpoints.
everstep runs with its defaults. Its other rows have a snapshot of every step, and recover in place
or with megatron.recovery=restart, each with and without a spare.

torchrun and ft_launcher poll their ranks every 50 ms, and restart them from the checkpoint. Each
launcher is a real command, with all its imports. They take turns, so that a change of the machine's
speed affects all alike.

With --start-costs, the emulator charges published times for a CUDA context, a communicator and a
process's first step (trainer/emulator/start_costs.py). The job then runs at TP2 x DP2, so that it
has about as many communicators as the published one.

Those times favor a recovery in place, because the context's 76 s include allocations and the data
loader, which kept processes partly repeat.
"""

from __future__ import annotations

import argparse
import os
import re
import sys
from collections.abc import Mapping, Sequence
from dataclasses import replace
from importlib.metadata import distributions
from itertools import product
from pathlib import Path
from statistics import median

from rich.console import Console
from rich.table import Table

from benchmarks.lib import launching
from benchmarks.lib.common import run_main
from benchmarks.lib.launching import FT_LAUNCHER, NVRX, TORCHRUN
from everstep.elastic.protocol.journal.recovery import RanksKeptEntry
from everstep.elastic.run_files.lines import read_journal
from everstep.trainer.launch import gpu_count
from everstep.trainer.selftest.commands import RunError, progress, scratch_folder
from everstep.trainer.selftest.gpu_check import launchers
from everstep.trainer.selftest.gpu_check.launchers import Launcher
from everstep.trainer.selftest.gpu_check.records import Recovery

RANKS = 2
LIMIT_SECONDS = 900.0
PLAIN_WIDTH = 200
"""Width of a table that is written to a file or a pipe."""
DEFAULTS = "everstep with its defaults"
WARM_SPARE = "everstep in place, warm spare"
NO_SPARE = "everstep in place, no spare"
PARTS = {
    "restart": "stopping, imports",
    "set_up": "setup, loading",
    "redone": "redone steps",
    "failed_step": "failed step",
}


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description="Compare the recovery times of launchers.")
    parser.add_argument("--runs", type=int, default=10, help="Runs per launcher (default: 10).")
    parser.add_argument(
        "--systems", nargs="+", default=[""], help="Prefixes of the rows to measure (default: all)."
    )
    parser.add_argument(
        "--save-interval", type=int, default=20, help="Steps between checkpoints (default: 20)."
    )
    parser.add_argument(
        "--start-costs",
        type=float,
        default=0.0,
        metavar="FACTOR",
        help="Let emulated GPUs take FACTOR times the published seconds for a CUDA context, a "
        "communicator and a first step. With 1, a start takes three minutes.",
    )
    options = parser.parse_args()
    if options.runs < 1 or options.save_interval < 2:
        parser.error("--runs must be at least 1, and --save-interval at least 2.")
    if not 0 <= options.start_costs <= 1:
        parser.error("--start-costs must be between 0 and 1.")
    console = Console() if sys.stdout.isatty() else Console(width=PLAIN_WIDTH)
    _compare(options.runs, options.save_interval, options.start_costs, options.systems, console)


def _compare(
    runs: int, save_interval: int, start_costs: float, systems: Sequence[str], console: Console
) -> None:
    """Measure the launchers whose names begin with one of `systems`, and print the results."""
    if not launchers.has_megatron_training():
        raise RunError(f"It needs {launchers.NEEDED}.")
    if start_costs and launching.has_real_gpus():
        raise RunError("--start-costs is only for emulated GPUs. Leave it out.")
    named = _launchers()
    found: dict[str, list[Recovery]] = {n: [] for n in named if n.startswith(tuple(systems))}
    if not found:
        raise RunError(
            f"--systems: No name starts with {' or '.join(systems)}. The names are "
            f"{', '.join(named)}."
        )
    with scratch_folder() as scratch:
        for number in range(runs):
            for name, recoveries in found.items():
                folder = scratch / re.sub(r"\W+", "-", f"{name} {number}")
                recoveries.append(_measure(name, named[name], folder, save_interval, start_costs))
                progress(f"{name}: {recoveries[-1].seconds:.1f} s{_what_was_kept(folder)}")
    console.print(_table(found, save_interval, start_costs))
    in_place = {name: found.pop(name) for name in (DEFAULTS, WARM_SPARE, NO_SPARE) if name in found}
    for (name, ours), (other, theirs) in product(in_place.items(), found.items()):
        seconds = _median(ours, "seconds")
        ratio = _median(theirs, "seconds") / seconds
        without = median(result.seconds - result.redone for result in theirs) / seconds
        console.print(
            f"{name}: {ratio:.1f} x as fast as {other} ({without:.1f} x without its redone steps)"
        )


def _launchers() -> dict[str, Launcher]:
    # A rank that waits for the spare's warm-up must not count as hung.
    patient = [f"health.progress_{it}_seconds={LIMIT_SECONDS}" for it in ("floor", "initial")]
    # Long steps get a snapshot each, but these tiny ones by default get no more than the saves.
    in_place = [*patient, "megatron.max_snapshot_overhead=null"]
    restart = [*in_place, "megatron.recovery=restart"]
    named = {
        DEFAULTS: launchers.everstep(),
        WARM_SPARE: launchers.everstep(settings=[*in_place, "megatron.warm_up=script"], spares=1),
        NO_SPARE: launchers.everstep(settings=in_place),
        "everstep restart, cold spare": launchers.everstep(settings=restart, spares=1),
        "everstep restart, no spare": launchers.everstep(settings=restart),
        TORCHRUN.name: TORCHRUN,
    }
    if launching.has_real_gpus() and gpu_count.count_accelerators() == RANKS:
        progress(f"The runs with a spare are skipped. They need {RANKS + 1} GPUs.")
        named = {name: launcher for name, launcher in named.items() if not launcher.spares}
    if nvrx := next(iter(distributions(name="nvidia-resiliency-ext", path=[str(NVRX)])), None):
        named[f"{FT_LAUNCHER.name} {nvrx.version}"] = FT_LAUNCHER
    else:
        progress(f"{FT_LAUNCHER.name} is skipped. It needs `make .venv-conda/packages/nvrx`.")
    return named


def _measure(
    name: str, launcher: Launcher, folder: Path, save_interval: int, start_costs: float
) -> Recovery:
    ranks = _ranks(start_costs)
    flags = [
        launchers.TINY,
        launching.kill_between_checkpoints(folder, save_interval),
        f"--train-iters {2 * save_interval} --tensor-model-parallel-size {ranks // RANKS}",
    ]
    if name == WARM_SPARE:
        flags.append(f"--await-spare {folder}/run/journal.jsonl")
    costs = {"EMULATED_START_COSTS": str(start_costs)}
    launcher = replace(launcher, environment={**launcher.environment, **costs})
    return launching.run(launcher, folder, ranks, *flags, limit_seconds=LIMIT_SECONDS).recovery


def _ranks(start_costs: float) -> int:
    return 2 * RANKS if start_costs else RANKS


def _what_was_kept(folder: Path) -> str:
    """Return what the journal says, which shows if a recovery was not as its row's name says."""
    return "".join(
        f"; kept {it.kept_ranks} of {it.ranks} ranks and {it.kept_communicators} of "
        f"{it.communicators} communicators; warm spares: {it.warm_spares}"
        for it in read_journal(folder / "run")
        if isinstance(it, RanksKeptEntry)
    )


def _median(recoveries: Sequence[Recovery], field: str) -> float:
    return float(median(getattr(recovery, field) for recovery in recoveries))


def _table(
    found: Mapping[str, Sequence[Recovery]], save_interval: int, start_costs: float
) -> Table:
    gpus = "GPUs" if launching.has_real_gpus() else "emulated GPUs"
    if start_costs:
        gpus += f" with {start_costs:g} x the published start costs"
    title = (
        f"Seconds from SIGKILL until the failed step is done, medians; {_ranks(start_costs)} "
        f"{gpus}, a checkpoint every {save_interval} steps, load {os.getloadavg()[1]:.1f}"
    )
    table = Table("", "total (min .. max)", *PARTS.values(), "steps redone", title=title)
    for name, recoveries in found.items():
        seconds = [recovery.seconds for recovery in recoveries]
        table.add_row(
            name,
            f"{median(seconds):.2f} ({min(seconds):.2f} .. {max(seconds):.2f})",
            *(f"{_median(recoveries, part):.2f}" for part in PARTS),
            f"{_median(recoveries, 'lost_steps'):g}",
        )
    return table


if __name__ == "__main__":
    run_main(main)
