"""Measure the seconds of training that a killed rank costs, under several launchers.

    python -m benchmarks.recovery [--runs 3] [--save-interval 20] [--start-costs 1]

everstep, torchrun and nvidia-resiliency-ext's ft_launcher run the same script with the same flags.
The last rank is killed in the middle of an iteration, halfway between two checkpoints. A run lasts
until the job is whole again. Its cost is how far it has then fallen behind its own median pace, so
a save in that time counts as lost too.

everstep runs with its defaults, then with a snapshot of every iteration, and then with a spare too.
torchrun and ft_launcher poll their ranks every 50 ms, and restart them from the checkpoint, whose
load is charged nothing. Each launcher is a real command, with all its imports. They take turns, so
that a change of the machine's speed affects all alike.

With --start-costs, the emulator charges the published times of
trainer/tools/emulator/start_costs.py. The job then has four replicas instead of two, and a
microbatch takes a second, mostly asleep, so that a missing replica costs throughput. At TP2 it
connects five communicators, where the published job has seven, and at TP1 three.

The script reads tokens through Megatron's data sets, whose files a warm-up can open. With
--own-dataset it computes them in a class of its own, and all wait for a newcomer's data loader.

A process that stays pays for its data loader only once, which favors everstep. So do fewer cores
than ranks, since the peers' ranks all import at once. `--tp 1` halves their number.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import sys
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from importlib.metadata import distributions
from pathlib import Path
from statistics import median

import numpy as np
from rich.console import Console
from rich.table import Table

from benchmarks.lib import launching
from benchmarks.lib.common import run_main
from benchmarks.lib.launching import FT_LAUNCHER, NVRX, TORCHRUN
from benchmarks.lib.lost_training import LostTraining, lost_training
from everstep.elastic.protocol.journal.recovery import RanksKeptEntry
from everstep.elastic.run_files.lines import read_journal
from everstep.trainer.launch import gpu_count
from everstep.trainer.tools.data.token_file import write_index
from everstep.trainer.tools.emulator import start_costs
from everstep.trainer.tools.selftest.commands import RunError, log_tail, progress, scratch_folder
from everstep.trainer.tools.selftest.gpu_check import launchers
from everstep.trainer.tools.selftest.gpu_check.launchers import Launcher

FLAGS = f"{launchers.TINY} --num-layers 1 --train-iters 100000 --global-batch-size 24"
"""The run is far from its end, and its twelve microbatches divide among any of its sizes."""
MICROBATCH_SECONDS = 1.0
LIMIT_SECONDS = 1200.0
PLAIN_WIDTH = 200
"""Width of a table that is written to a file or a pipe."""
DEFAULTS = "everstep with its defaults"
EVERY_ITERATION = "everstep, snapshot of every iteration"
WARM_SPARE = "everstep, also a warm spare"
PARTS = "pause", "repeated iterations", "slower iterations", "rejoin"


@dataclass(frozen=True, slots=True)
class Job:
    """What all launchers run. `costs` is the factor for the published start costs."""

    tensor: int
    replicas: int
    save_interval: int
    costs: float
    has_own_dataset: bool

    @property
    def ranks(self) -> int:
        return self.tensor * self.replicas


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description="Compare what a killed rank costs launchers.")
    parser.add_argument("--runs", type=int, default=3, help="Runs per launcher (default: 3).")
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
        help="Let emulated GPUs take FACTOR times the published seconds for a start, and as much "
        "of a second for a microbatch. With 1, a run takes eight minutes.",
    )
    parser.add_argument(
        "--tp", type=int, choices=(1, 2), help="TP degree (default: 2 with start costs, else 1)."
    )
    parser.add_argument("--own-dataset", action="store_true", help="Read no files of tokens.")
    parser.add_argument("--folder", type=Path, help="New directory in which to keep the logs.")
    options = parser.parse_args()
    if options.runs < 1 or options.save_interval < 2:
        parser.error("--runs must be at least 1, and --save-interval at least 2.")
    if not 0 <= options.start_costs <= 1:
        parser.error("--start-costs must be between 0 and 1.")
    if options.folder and options.folder.exists():
        parser.error(f"--folder {options.folder} exists. Name a new one.")
    tensor, replicas = (2, 4) if options.start_costs else (1, 2)
    job = Job(
        options.tp or tensor,
        replicas,
        options.save_interval,
        options.start_costs,
        options.own_dataset,
    )
    with scratch_folder() as scratch:
        found = _compare(job, options.runs, options.systems, (options.folder or scratch).absolute())
    console = Console() if sys.stdout.isatty() else Console(width=PLAIN_WIDTH)
    console.print(_table(found, job))
    _print_ratios(found, console)


def _compare(
    job: Job, runs: int, systems: Sequence[str], root: Path
) -> dict[str, list[LostTraining]]:
    """Measure the launchers whose names begin with one of `systems`."""
    if not launchers.has_megatron_training():
        raise RunError(f"It needs {launchers.NEEDED}.")
    if job.costs and launching.has_real_gpus():
        raise RunError("--start-costs is only for emulated GPUs. Leave it out.")
    named = _launchers(job.ranks)
    found: dict[str, list[LostTraining]] = {n: [] for n in named if n.startswith(tuple(systems))}
    if not found:
        raise RunError(
            f"--systems: No name starts with {' or '.join(systems)}. The names are "
            f"{'; '.join(named)}."
        )
    for number in range(runs):
        for name, losses in found.items():
            folder = root / re.sub(r"\W+", "-", f"{name} {number}")
            losses.append(_measure(named[name], job, folder))
            progress(f"{name}: {losses[-1].total:.1f} s{_what_was_kept(folder)}")
    return found


def _launchers(ranks: int) -> dict[str, Launcher]:
    every_iteration = ["megatron.max_snapshot_overhead=null"]
    # A rank that waits for the spare's warm-up must not count as hung.
    patient = [f"health.progress_{it}_seconds={LIMIT_SECONDS}" for it in ("floor", "initial")]
    named = {
        DEFAULTS: launchers.everstep(),
        EVERY_ITERATION: launchers.everstep(settings=every_iteration),
        WARM_SPARE: launchers.everstep(settings=every_iteration + patient, spares=1),
        TORCHRUN.name: TORCHRUN,
    }
    if launching.has_real_gpus() and gpu_count.count_accelerators() == ranks:
        progress(f"The run with a spare is skipped. It needs {ranks + 1} GPUs.")
        del named[WARM_SPARE]
    if nvrx := next(iter(distributions(name="nvidia-resiliency-ext", path=[str(NVRX)])), None):
        named[f"{FT_LAUNCHER.name} {nvrx.version}"] = FT_LAUNCHER
    else:
        progress(f"{FT_LAUNCHER.name} is skipped. It needs `make .venv-conda/packages/nvrx`.")
    return named


def _measure(launcher: Launcher, job: Job, folder: Path) -> LostTraining:
    flags = [
        FLAGS,
        launching.kill_between_checkpoints(folder, job.save_interval),
        f"--tensor-model-parallel-size {job.tensor}",
        f"--microbatch-seconds {job.costs * MICROBATCH_SECONDS}",
    ]
    if not job.has_own_dataset:
        flags.append(f"--data-path {_write_tokens(Path(f'{folder}-data'))} --split 1,0,0")
    if launcher.spares:
        flags.append(f"--await-spare {folder}/run/journal.jsonl")
    variables = {**launcher.environment, start_costs.VARIABLE: str(job.costs)}
    launcher = launching.with_gpus(replace(launcher, environment=variables), folder, job.ranks)
    deadline = time.monotonic() + LIMIT_SECONDS
    with launchers.running(launcher, folder, job.ranks, *flags) as process:
        while process.poll() is None and time.monotonic() < deadline:
            if lost := _lost_so_far(folder / launchers.RECORDS):
                return lost
            time.sleep(1)
    raise RunError(
        f"The job under {launcher.name} has ended, or has run for {LIMIT_SECONDS:g} s, without "
        f"being whole again after a kill:\n{log_tail(folder / launchers.LOG)}"
    )


def _write_tokens(folder: Path) -> Path:
    """Write a data set of random tokens into a new `folder`, and return its prefix."""
    folder.mkdir(parents=True)
    tokens = np.random.default_rng(0).integers(100, size=(1000, 1000), dtype=np.uint16)
    tokens.tofile(folder / "tokens.bin")
    with (folder / "tokens.idx").open("wb") as file:
        write_index(file, tokens.dtype, [np.full(len(tokens), tokens.shape[1], np.int32)])
    return folder / "tokens"


def _lost_so_far(records: Path) -> LostTraining | None:
    *whole_lines, _ = records.read_text().split("\n") if records.exists() else [""]
    return lost_training([json.loads(line) for line in whole_lines])


def _what_was_kept(folder: Path) -> str:
    """Return what the journal says, which shows if a recovery was not as its row's name says."""
    return "".join(
        f"; kept {it.kept_ranks} of {it.ranks} ranks and {it.kept_communicators} of "
        f"{it.communicators} communicators; warm spares: {it.warm_spares}"
        for it in read_journal(folder / "run")
        if isinstance(it, RanksKeptEntry)
    )


def _table(found: Mapping[str, Sequence[LostTraining]], job: Job) -> Table:
    gpus = "GPUs" if launching.has_real_gpus() else "emulated GPUs"
    if job.costs:
        gpus += f" with {job.costs:g} x the published start costs"
    title = (
        f"Seconds of training lost to a SIGKILL, medians; TP{job.tensor} x DP{job.replicas} on "
        f"{gpus}, a checkpoint every {job.save_interval} steps, load {os.getloadavg()[1]:.1f}"
    )
    table = Table("", "total (min .. max)", *PARTS, title=title)
    for name, losses in found.items():
        totals = [it.total for it in losses]
        table.add_row(
            name,
            f"{median(totals):.1f} ({min(totals):.1f} .. {max(totals):.1f})",
            *(f"{median(part):.1f}" for part in zip(*losses, strict=True)),
        )
    return table


def _print_ratios(found: Mapping[str, Sequence[LostTraining]], console: Console) -> None:
    totals = {name: median(it.total for it in found[name]) for name in found}
    ours = [name for name in found if name in (DEFAULTS, EVERY_ITERATION, WARM_SPARE)]
    if not (peers := found.keys() - ours):
        return
    best = min(peers, key=lambda name: totals[name])
    unrepeated = {name: median(it.total - it.repeated for it in found[name]) for name in found}
    for name in ours:
        console.print(
            f"{name}: {totals[name] / totals[best]:.2f} of the cost under {best}, the best peer "
            f"({unrepeated[name] / unrepeated[best]:.2f} without the repeated iterations of both)"
        )


if __name__ == "__main__":
    run_main(main)
