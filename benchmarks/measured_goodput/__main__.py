"""Measures the goodput of everstep, torchrun and ft_launcher, and checks the simulator against it.

    python -m benchmarks.measured_goodput [--runs 3] [--folder runs/measured-goodput] [--only RUN]

Each launcher meets two scenarios on a local Slurm. One has a time limit, a killed rank and a lost
node, which an idle one replaces. The other has only a lost node, which is repaired 180 s later.
That takes about 40 minutes on an otherwise idle machine, as well as root and `make system-tools`.
The lost nodes decide the order, so each further run repeats only those, in about 30 minutes. Runs
that have finished in the folder are not repeated, unless --only names them.

A 1-layer GPT trains on three nodes of one emulated GPU. A microbatch takes 2 s, mostly asleep, so
that a lost node costs throughput. The clock starts with `sbatch`. A failure comes once the job has
recovered from the last event, halfway between two of the peers' saves. A run ends when the job
trains on all the nodes that it can take. Goodput follows from each event's median cost, over the
time that the scenario's slowest launcher needs. The others go on at their last size until then.

- Every launcher is charged a third of the published start costs, and reads its checkpoints from
  storage on which one takes a third of the published 94 s. Each new allocation finds a cold page
  cache. `benchmarks.lib.slow_storage` says whom that favors. everstep's burn-in pays for the bare
  CUDA contexts of a node with eight GPUs.
- Imports are not shortened. On two cores, everstep's take about 20 s longer than the peers' in each
  allocation, instead of an estimated 4 s. That still favors the peers, in a start of 90 s.
- No job holds a spare node. All requeue themselves with the same early start time. This Slurm
  refuses that to a job that has lost a node, so the benchmark lifts the hold, which saves
  torchrun about 100 s.
- everstep runs the script that `everstep slurm` writes, with its default settings. That script asks
  for a single node to replace a lost one. The dry run that writes its job file is not timed.
- The peers are tuned to these failures. They save every five iterations, and NVRx's timeouts are
  20 s. All launchers save synchronously.
- torchrun has `--nodes=2-3`, which this job's batch allows. It stays on two nodes after the repair,
  and the restart in which it would get the third is not counted, which favors it.
- NVRx 0.7.1's `ft_launcher` runs as a job array with replicated local checkpoints, whose disks have
  no limit on their rate. It replaces the node without a requeue, but cannot shrink.
- everstep sees the lost node's connections close, whereas a power failure would take it 15 s. It
  does wait that long if the node happens to have the leading controller. The peers' ranks hang in
  the emulated NCCL until NVRx's timeout, or until Slurm misses the node after about 25 s.
- The first node never fails, and no replica runs at reduced TP.

The simulator forecasts the slow repair from the costs of the idle replacement, which does not check
the costs that it assumes for GPUs.

The manual's figures come from three launchers that ran at the same time, each on its own Slurm. For
the slow repair, the forecast is within 2% of everstep's and NVRx's loss, and 11% of torchrun's.
"""

from __future__ import annotations

import argparse
import shutil
from contextlib import suppress
from itertools import product
from pathlib import Path
from statistics import median
from typing import NamedTuple

import msgspec
from rich.console import Console
from rich.table import Table

from benchmarks.lib.common import run_main
from benchmarks.lib.slow_storage import check_machine
from benchmarks.measured_goodput.batch_scripts import (
    EVERSTEP,
    FT_LAUNCHER,
    PEERS_SAVE_INTERVAL,
    TORCHRUN,
)
from benchmarks.measured_goodput.records import Record, median_losses
from benchmarks.measured_goodput.replay import POLICIES, measured_costs, simulated_loss
from benchmarks.measured_goodput.running import measure
from benchmarks.measured_goodput.schedules import (
    IDLE_REPLACEMENT,
    ONLY_REPLACEMENT,
    SLOW_REPAIR,
    Schedule,
)
from everstep.trainer.tools.selftest.commands import RunError, progress
from tests.add_ons import add_on, how_to_install
from tests.e2e.slurm.cluster import can_start

RECORD = "record.json"
SCENARIOS = IDLE_REPLACEMENT, SLOW_REPAIR


class Run(NamedTuple):
    launcher: str
    scenario: Schedule
    number: int

    @property
    def name(self) -> str:
        return f"{self.launcher}-{self.scenario.name}-{self.number}"

    @property
    def schedule(self) -> Schedule:
        is_repeat = self.scenario == IDLE_REPLACEMENT and self.number > 1
        return ONLY_REPLACEMENT if is_repeat else self.scenario


def runs_of(count: int) -> list[Run]:
    """Return the runs in turns, so that a change of the machine's speed affects all alike."""
    order = product(range(1, count + 1), SCENARIOS, POLICIES)
    return [Run(launcher, scenario, number) for number, scenario, launcher in order]


def main() -> None:
    """Do the missing runs, and print the results once all have finished."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--runs", type=int, default=3, help="Losses of a node in each scenario.")
    parser.add_argument("--folder", type=Path, default=Path("runs/measured-goodput"))
    parser.add_argument("--only", nargs="+", metavar="RUN", help=f"Such as {runs_of(1)[0].name}.")
    options = parser.parse_args()
    if options.runs < 1:
        parser.error("--runs must be at least 1.")
    folder = options.folder.absolute()
    runs = {run.name: run for run in runs_of(options.runs)}
    names = options.only or _missing(folder, options.runs)
    for name in names:
        if name not in runs:
            parser.error(f"--only: There is no run {name}. The runs are {', '.join(runs)}.")
        _check_machine(runs[name].launcher)
    for name in names:
        progress(f"{name}: starting in {folder / name}")
        shutil.rmtree(folder / name, ignore_errors=True)
        record = measure(runs[name].launcher, runs[name].schedule, folder / name)
        (folder / name / RECORD).write_bytes(msgspec.json.encode(record))
        step, _ = record.step_and_save(PEERS_SAVE_INTERVAL)
        losses = ", ".join(f"{seconds:.0f}" for seconds in record.losses(step))
        progress(f"{name}: at its own {step:.2f} s per iteration, the events cost {losses} s")
    if missing := _missing(folder, options.runs):
        progress(f"The results still need {', '.join(missing)}.")
    else:
        _report(folder, options.runs, Console(width=120))


def _check_machine(launcher: str) -> None:
    if not can_start():
        raise RunError("Its Slurm cluster needs root and `make system-tools`.")
    if launcher == FT_LAUNCHER and not add_on("nvrx").exists():
        raise RunError(f"NVRx is not in {add_on('nvrx')}. {how_to_install('nvrx')}")
    check_machine()


def _missing(folder: Path, count: int) -> list[str]:
    return [run.name for run in runs_of(count) if not (folder / run.name / RECORD).exists()]


def _read(folder: Path, run: Run) -> Record:
    path = folder / run.name / RECORD
    with suppress(msgspec.ValidationError):
        record = msgspec.json.decode(path.read_bytes(), type=Record)
        if record.schedule == run.schedule:
            return record
    raise RunError(f"{path} has another schedule. Delete it, or use a new --folder.")


def _report(folder: Path, count: int, console: Console) -> None:
    idle, slow = (
        {it: [_read(folder, Run(it, scenario, n + 1)) for n in range(count)] for it in POLICIES}
        for scenario in SCENARIOS
    )
    step, _ = idle[TORCHRUN][0].step_and_save(PEERS_SAVE_INTERVAL)
    _report_scenario(IDLE_REPLACEMENT, idle, step, console)
    _report_scenario(SLOW_REPAIR, slow, step, console)
    for launcher in POLICIES:
        _report_forecast(launcher, idle[launcher][0], slow[launcher][0], step, console)


def _report_scenario(
    scenario: Schedule, records: dict[str, list[Record]], step: float, console: Console
) -> None:
    seconds = max(
        median(it.ended_at for it in runs if it.schedule == scenario) for runs in records.values()
    )
    events = "first start", "time limit", "killed rank", "lost node"
    title = f"{scenario.name}: median seconds lost, of {seconds:.0f}"
    table = Table("", "goodput", *events, "in each run", "read", title=title)
    losses = {it: median_losses(runs, step, seconds) for it, runs in records.items()}
    for launcher, runs in records.items():
        table.add_row(
            launcher,
            f"{1 - sum(losses[launcher]) / seconds:.1%}",
            *(f"{each:.0f}" if each else "" for each in losses[launcher]),
            ", ".join(f"{run.losses(step, seconds).lost_node:.0f}" for run in runs),
            f"{runs[0].bytes_read / 1e6:.0f} MB",
        )
    console.print(table)
    best = min(FT_LAUNCHER, TORCHRUN, key=lambda peer: losses[peer].lost_node)
    ratio = losses[EVERSTEP].lost_node / losses[best].lost_node
    console.print(
        f"The lost node costs everstep {ratio:.2f} of what it costs the best peer, {best}."
    )


def _report_forecast(
    launcher: str, idle: Record, slow: Record, step: float, console: Console
) -> None:
    costs = measured_costs(launcher, idle, step)
    repair = slow.schedule.repair_seconds or 0
    forecast = simulated_loss(launcher, costs, repair, slow.ended_at - slow.lost_at)
    listed = ", ".join(f"{name} {value:.2f}" for name, value in costs.items())
    lost = slow.losses(step).lost_node
    console.print(
        f"In its first slow repair, the lost node costs {launcher} {lost:.0f} s. The simulator "
        f"forecasts {forecast:.0f} s from the idle replacement's costs: {listed}"
    )


if __name__ == "__main__":
    run_main(main)
