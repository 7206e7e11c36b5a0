"""Measures the goodput of everstep, torchrun and ft_launcher, and checks the simulator against it.

    python -m benchmarks.measured_goodput [--folder runs/measured-goodput] [--only RUN]

Each launcher trains twice on a local Slurm. In one run it meets a time limit, a killed rank and a
lost node, which an idle one replaces. In the other it only loses a node, which is repaired 180 s
later. That takes 45 minutes on an otherwise idle machine, as well as root and `make system-tools`.
Runs that have finished in the folder are not repeated, unless --only names them.

A 1-layer GPT trains on three nodes of one emulated GPU. A microbatch takes 2 s, mostly asleep, so
that a lost node costs throughput. The clock starts with `sbatch`. A failure comes once the job has
recovered from the last event, halfway between two of the peers' saves. A run ends when the job
trains again, but with the slow repair no sooner than 300 s after the loss. Goodput is over the
length of a schedule's longest run, and the others count as undisturbed for the rest.

- Every launcher is charged a third of the published start costs, and reads its checkpoints from
  storage on which one takes a third of the published 94 s. Each new allocation finds a cold page
  cache. `benchmarks.lib.slow_storage` says whom that favors. everstep's burn-in pays for the bare
  CUDA contexts of a node with eight GPUs.
- Imports are not shortened. On two cores, everstep's take about 20 s longer than the peers' in each
  allocation, instead of an estimated 4 s. That still favors the peers, in a start of 90 s.
- No job holds a spare node. All requeue themselves with the same early start time. This Slurm
  refuses that to a job that has lost a node, so the benchmark lifts the hold for everstep and
  torchrun, which saves each about 100 s.
- Each launcher is tuned to these failures. The peers save every five iterations, and NVRx's
  timeouts are 20 s. everstep runs the manual's script with `--nodes=2-3`, snapshots every iteration
  and asks Slurm for idle nodes every 5 s. Its other settings, including the burn-in, are the
  defaults. All save synchronously.
- torchrun has `--nodes=2-3` too, which this job's batch allows. It stays on two nodes after the
  repair, whereas everstep requeues to grow. The run ends before that pause has paid off, and so
  favors torchrun.
- NVRx 0.7.1's `ft_launcher` runs as a job array with replicated local checkpoints, whose disks have
  no limit on their rate. It replaces the node without a requeue, but cannot shrink.
- everstep sees the lost node's connections close, whereas a power failure would take it a timeout.
  The peers' ranks hang in the emulated NCCL until NVRx's timeout, or until Slurm misses the node
  after about 25 s.
- The first node never fails, and no replica runs at reduced TP.

The first start is the same in both runs, so its difference shows the noise. The simulator forecasts
the slow repair from the costs of the idle replacement, which does not check the costs that it
assumes for GPUs.
"""

from __future__ import annotations

import argparse
import shutil
from contextlib import suppress
from itertools import product
from pathlib import Path

import msgspec
from rich.console import Console
from rich.table import Table

from benchmarks.lib.common import run_main
from benchmarks.lib.slow_storage import check_machine
from benchmarks.measured_goodput.batch_scripts import FT_LAUNCHER, PEERS_SAVE_INTERVAL, TORCHRUN
from benchmarks.measured_goodput.records import Record
from benchmarks.measured_goodput.replay import POLICIES, measured_costs, simulated_loss
from benchmarks.measured_goodput.running import measure
from benchmarks.measured_goodput.schedules import (
    IDLE_REPLACEMENT,
    SLOW_REPAIR,
    Schedule,
)
from everstep.trainer.selftest.commands import RunError, progress
from tests.add_ons import add_on, how_to_install
from tests.e2e.slurm.cluster import can_start

RUNS = {
    f"{launcher}-{schedule.name}": (launcher, schedule)
    for launcher, schedule in product(POLICIES, (IDLE_REPLACEMENT, SLOW_REPAIR))
}
RECORD = "record.json"


def main() -> None:
    """Do the missing runs, and print the results once all have finished."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--folder", type=Path, default=Path("runs/measured-goodput"))
    parser.add_argument("--only", nargs="+", choices=RUNS, metavar="RUN", help=", ".join(RUNS))
    options = parser.parse_args()
    folder = options.folder.absolute()
    names = options.only or _missing(folder)
    for name in names:
        _check_machine(RUNS[name][0])
    for name in names:
        progress(f"{name}: starting in {folder / name}")
        shutil.rmtree(folder / name, ignore_errors=True)
        record = measure(*RUNS[name], folder / name)
        (folder / name / RECORD).write_bytes(msgspec.json.encode(record))
        step, _ = record.step_and_save(PEERS_SAVE_INTERVAL)
        losses = ", ".join(f"{seconds:.0f}" for seconds in record.losses(step))
        progress(f"{name}: at its own {step:.2f} s per iteration, the events cost {losses} s")
    if missing := _missing(folder):
        progress(f"The results still need {', '.join(missing)}.")
    else:
        _report(folder, Console(width=120))


def _check_machine(launcher: str) -> None:
    if not can_start():
        raise RunError("Its Slurm cluster needs root and `make system-tools`.")
    if launcher == FT_LAUNCHER and not add_on("nvrx").exists():
        raise RunError(f"NVRx is not in {add_on('nvrx')}. {how_to_install('nvrx')}")
    check_machine()


def _missing(folder: Path) -> list[str]:
    return [name for name in RUNS if not (folder / name / RECORD).exists()]


def _read(folder: Path, launcher: str, schedule: Schedule) -> Record:
    path = folder / f"{launcher}-{schedule.name}" / RECORD
    with suppress(msgspec.ValidationError):
        record = msgspec.json.decode(path.read_bytes(), type=Record)
        if record.schedule == schedule:
            return record
    raise RunError(f"{path} has another schedule. Delete it, or use a new --folder.")


def _report(folder: Path, console: Console) -> None:
    step, _ = _read(folder, TORCHRUN, IDLE_REPLACEMENT).step_and_save(PEERS_SAVE_INTERVAL)
    events = "first start", "time limit", "killed rank", "lost node"
    table = Table("run", "goodput", "over", *events, "read")
    for name, (launcher, schedule) in RUNS.items():
        record = _read(folder, launcher, schedule)
        seconds = max(_read(folder, each, schedule).ended_at for each in POLICIES)
        losses = record.losses(step)
        times = (f"{each:.0f} s" if each else "" for each in (seconds, *losses))
        read = f"{record.bytes_read / 1e6:.0f} MB"
        table.add_row(name, f"{1 - sum(losses) / seconds:.1%}", *times, read)
    console.print(table)
    for launcher in POLICIES:
        _report_forecast(folder, launcher, step, console)


def _report_forecast(folder: Path, launcher: str, step: float, console: Console) -> None:
    costs = measured_costs(launcher, _read(folder, launcher, IDLE_REPLACEMENT), step)
    run = _read(folder, launcher, SLOW_REPAIR)
    repair = run.schedule.repair_seconds or 0
    forecast = simulated_loss(launcher, costs, repair, run.ended_at - run.lost_at)
    listed = ", ".join(f"{name} {value:.2f}" for name, value in costs.items())
    console.print(
        f"With the slow repair, the lost node costs {launcher} {run.losses(step).lost_node:.0f} s. "
        f"The simulator forecasts {forecast:.0f} s from the other run's costs: {listed}"
    )


if __name__ == "__main__":
    run_main(main)
