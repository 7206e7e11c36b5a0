"""Measures the goodput of everstep, torchrun and ft_launcher, and checks the simulator against it.

    python -m benchmarks.measured_goodput [--folder runs/measured-goodput] [--only RUN]

Each launcher trains on a local Slurm through its first start, a time limit, a killed rank and a
lost node, which is either replaced by an idle one or repaired slowly. That takes an hour on an
otherwise idle machine, as well as root and `make system-tools`. Runs that have finished in the
folder are not repeated, unless --only names them.

A 1-layer GPT trains on three nodes of one emulated GPU. A microbatch takes 2 s, mostly asleep, so
that a lost node costs throughput. The clock starts with `sbatch`, and the first allocation has a
time limit of two minutes. A rank is killed after 160 s, and a node is lost after 220 s. Either a
fourth node is idle, or the lost one is repaired 300 s later. The first three events are the same in
both schedules, so their differences show the noise, which is up to 18 s.

- No job holds a spare node. All requeue themselves with the same early start time. This Slurm
  refuses that to a job that has lost a node, so the benchmark lifts the hold for everstep and
  torchrun, which saves each about 100 s.
- Each launcher is tuned to these failures. The peers save every five iterations, and NVRx's
  timeouts are 20 s. everstep runs the manual's script with `--nodes=2-3`, snapshots every iteration
  and asks Slurm for idle nodes every 5 s. Its other settings, including the burn-in, are the
  defaults. All save synchronously.
- NVRx 0.7.1's `ft_launcher` runs as a job array with replicated local checkpoints, so it replaces
  the node without a requeue.
- everstep sees the lost node's connections close, whereas a power failure would take it a timeout.
  The peers' ranks hang in the emulated NCCL until NVRx's timeout, or until Slurm misses the node
  after about 25 s.
- The first node never fails, and no replica runs at reduced TP.
- This job's batch would also let torchrun continue with `--nodes=2-3`. The manual lacks that run
  (`--only torchrun-shrinking-slow-repair`), which would probably match or beat everstep with the
  slow repair.

The simulator forecasts the slow repair from the costs of the idle replacement, which does not check
the costs that it assumes for GPUs.
"""

from __future__ import annotations

import argparse
import shutil
from itertools import product
from pathlib import Path

import msgspec
from rich.console import Console
from rich.table import Table

from benchmarks.lib.common import run_main
from benchmarks.measured_goodput.batch_scripts import (
    PEERS_SAVE_INTERVAL,
    SHRINKING_TORCHRUN,
    TORCHRUN,
)
from benchmarks.measured_goodput.records import Record
from benchmarks.measured_goodput.replay import POLICIES, measured_costs, simulated_loss
from benchmarks.measured_goodput.running import measure
from benchmarks.measured_goodput.schedules import (
    IDLE_REPLACEMENT,
    SLOW_REPAIR,
    Schedule,
)
from everstep.trainer.selftest.commands import RunError, progress
from tests.e2e.slurm.cluster import can_start

RUNS = {
    f"{launcher}-{schedule.name}": (launcher, schedule)
    for launcher, schedule in (
        *product(POLICIES, (IDLE_REPLACEMENT, SLOW_REPAIR)),
        (SHRINKING_TORCHRUN, SLOW_REPAIR),
    )
}
RECORD = "record.json"


def main() -> None:
    """Do the missing runs, and print the results once the three launchers have theirs."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--folder", type=Path, default=Path("runs/measured-goodput"))
    parser.add_argument("--only", nargs="+", choices=RUNS, metavar="RUN", help=", ".join(RUNS))
    options = parser.parse_args()
    folder = options.folder.absolute()
    for name in options.only or _missing(folder):
        if not can_start():
            raise RunError("Its Slurm cluster needs root and `make system-tools`.")
        progress(f"{name}: starting in {folder / name}")
        shutil.rmtree(folder / name, ignore_errors=True)
        record = measure(*RUNS[name], folder / name)
        (folder / name / RECORD).write_bytes(msgspec.json.encode(record))
    missing = _missing(folder)
    if missing:
        progress(f"The results still need {', '.join(missing)}.")
    if not any(RUNS[name][0] in POLICIES for name in missing):
        _report(folder, Console())


def _missing(folder: Path) -> list[str]:
    return [name for name in RUNS if not (folder / name / RECORD).exists()]


def _read(folder: Path, launcher: str, schedule: Schedule) -> Record:
    path = folder / f"{launcher}-{schedule.name}" / RECORD
    record = msgspec.json.decode(path.read_bytes(), type=Record)
    if record.schedule != schedule:
        raise RunError(f"{path} has another schedule. Delete it, or use a new --folder.")
    return record


def _report(folder: Path, console: Console) -> None:
    step, _ = _read(folder, TORCHRUN, IDLE_REPLACEMENT).step_and_save(PEERS_SAVE_INTERVAL)
    table = Table("run", "goodput", "first start", "time limit", "killed rank", "lost node")
    for name, (launcher, schedule) in RUNS.items():
        if name in _missing(folder):
            continue
        losses = _read(folder, launcher, schedule).losses(step)
        goodput = 1 - sum(losses) / schedule.seconds
        table.add_row(name, f"{goodput:.1%}", *(f"{seconds:.0f} s" for seconds in losses))
    console.print(table)
    for launcher in POLICIES:
        _report_forecast(folder, launcher, step, console)


def _report_forecast(folder: Path, launcher: str, step: float, console: Console) -> None:
    costs, replacement = measured_costs(launcher, _read(folder, launcher, IDLE_REPLACEMENT), step)
    forecast = simulated_loss(launcher, SLOW_REPAIR, costs, replacement)
    losses = _read(folder, launcher, SLOW_REPAIR).losses(step)
    listed = ", ".join(f"{name} {value:.2f}" for name, value in costs.items())
    console.print(
        f"With the slow repair, both failures cost {launcher} "
        f"{losses.killed_rank + losses.lost_node:.0f} s. The simulator forecasts {forecast:.0f} s "
        f"from the other run's costs: {listed}"
    )


if __name__ == "__main__":
    run_main(main)
