"""Measures the seconds from a launcher's command until every rank has begun its first step.

    python -m benchmarks.launch --megatron-lm CHECKOUT [--nodes 1 3] [--runs 3]

The checkout's pretrain_gpt.py trains a tiny model with Transformer Engine, on nodes of one emulated
GPU that share this machine. everstep, with its defaults, and torchrun take turns at a first start
and at a resume. Each time is given with a core for every process (timeline.py), by the wall clock,
and as the CPU time of a node. everstep's start is also divided into its serial phases.

File caches are warm, the emulator shrinks the burn-in, and a CUDA context costs nothing. Assuming a
core for every process favors everstep where imports that two cores slow down cover a wait, such as
etcd's election. On three nodes, single times differ from their median by up to 15%.
"""

from __future__ import annotations

import argparse
import os
import sys
from collections import defaultdict
from collections.abc import Sequence
from itertools import product
from pathlib import Path
from statistics import median

from rich.console import Console
from rich.table import Table

from benchmarks.launch.jobs import EVERSTEP, PHASES, SCRIPT, TORCHRUN, Job, Start, prepare
from benchmarks.lib.common import ROOT, run_main
from benchmarks.lib.samples import results_table, spread
from everstep.trainer.emulator.build import CannotEmulate
from everstep.trainer.selftest.commands import RunError, progress, scratch_folder
from tests.emulator.environment import emulated_gpus

FIRST_START, RESUME = "first start", "resume"
MEASURES = ("with a core for every process", "by the wall clock", "CPU time of a node")
ETCD = ROOT / ".venv/bin"
"""Where `make setup` installs etcd, which .venv-conda lacks."""


def main() -> None:
    """Measure each number of nodes, and print its tables as soon as they are complete."""
    options = _options()
    checkout = options.megatron_lm.resolve()
    with scratch_folder() as scratch:
        _set_environment(checkout, scratch)
        try:
            gpus = emulated_gpus(1, transformer_engine=True)
        except CannotEmulate as error:
            raise RunError(str(error)) from None
        with gpus:
            inputs = scratch / "inputs"
            prepare(inputs, checkout)
            for nodes in dict.fromkeys(options.nodes):
                folders = [scratch / f"{nodes}-{run}" for run in range(options.runs)]
                _compare([Job(inputs, folder, nodes) for folder in folders])


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--megatron-lm", type=Path, required=True, metavar="CHECKOUT")
    parser.add_argument("--nodes", type=int, nargs="+", default=[1, 3], help="the sizes of the job")
    parser.add_argument("--runs", type=int, default=3, help="the repetitions of each start")
    options = parser.parse_args()
    if not (options.megatron_lm / SCRIPT).is_file():
        parser.error(f"{options.megatron_lm} has no {SCRIPT}. Name a checkout of Megatron-LM.")
    if min(options.runs, *options.nodes) < 1:
        parser.error("--runs and --nodes must be at least 1.")
    return options


def _set_environment(checkout: Path, scratch: Path) -> None:
    inherited = filter(None, os.environ.get("PYTHONPATH", "").split(os.pathsep))
    path = [checkout, *(Path(each).resolve() for each in inherited)]
    os.environ.update(
        PYTHONPATH=os.pathsep.join(map(str, path)),
        PYTHONDONTWRITEBYTECODE="",
        CUDA_DEVICE_MAX_CONNECTIONS="1",
        # Megatron's Makefile asks this Python for the name of its dataset helpers.
        PATH=os.pathsep.join(map(str, [Path(sys.executable).parent, os.environ["PATH"], ETCD])),
        # A process that is killed cannot remove its own temporary files.
        TMPDIR=str(scratch),
    )


def _compare(jobs: Sequence[Job]) -> None:
    nodes = jobs[0].nodes
    size = "1 node" if nodes == 1 else f"{nodes} nodes"
    found: dict[tuple[str, str], list[Start]] = defaultdict(list)
    for job, kind, launcher in product(jobs, (FIRST_START, RESUME), (EVERSTEP, TORCHRUN)):
        start = job.start(launcher, resumes=kind == RESUME)
        found[kind, launcher].append(start)
        progress(f"{size}, {kind}, {launcher}: {_describe(start)}")
    for kind in FIRST_START, RESUME:
        title = f"Seconds of a {kind} on {size}, median (min .. max) of {len(jobs)}"
        Console(width=100).print(_table(title, found[kind, TORCHRUN], found[kind, EVERSTEP]))


def _describe(start: Start) -> str:
    with_cores, wall, cpu = start.seconds
    phases = " + ".join(f"{seconds:.1f}" for seconds in start.phases)
    return f"{phases}{phases and ' = '}{with_cores:.1f} s, wall {wall:.1f} s, CPU {cpu:.1f} s"


def _table(title: str, torchrun: Sequence[Start], everstep: Sequence[Start]) -> Table:
    table = results_table(title, TORCHRUN, EVERSTEP, "ratio")
    for index, measure in enumerate(MEASURES):
        theirs = [start.seconds[index] for start in torchrun]
        ours = [start.seconds[index] for start in everstep]
        table.add_row(measure, spread(theirs), spread(ours), f"{median(ours) / median(theirs):.2f}")
    table.add_section()
    for index, phase in enumerate(PHASES):
        table.add_row(phase, "", spread([start.phases[index] for start in everstep]))
    table.caption = "The phases are with a core for every process."
    return table


if __name__ == "__main__":
    run_main(main)
