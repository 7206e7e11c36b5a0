"""Times a first start and a resume until every rank has begun its first step.

The model is tiny, and each GPU has a replica. File caches are warm, the emulator shrinks the
burn-in, and a CUDA context costs nothing. So this shows what the launchers themselves take.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from itertools import product
from pathlib import Path

from benchmarks.launch.jobs import Job, Start
from benchmarks.launch.launchers import TORCHRUN, Launcher
from benchmarks.launch.tables import describe, print_table
from everstep.health.formatting import counted
from everstep.trainer.tools.selftest.commands import progress

FIRST_START, RESUME = "first start", "resume"


def compare(launchers: Sequence[Launcher], inputs: Path, nodes: int, gpus: int, runs: int) -> None:
    """Let the launchers take turns, and print a table for each kind of start."""
    size = f"{counted(nodes, 'node')} of {counted(gpus, 'GPU')}"
    found: dict[str, dict[Launcher, list[Start]]] = defaultdict(lambda: defaultdict(list))
    for run, kind, launcher in product(range(runs), (FIRST_START, RESUME), launchers):
        job = Job(inputs, inputs.with_name(f"warm-{nodes}-{gpus}-{run}"), nodes, gpus)
        start = job.start(launcher, resumes=kind == RESUME, saves=launcher != TORCHRUN)
        found[kind][launcher].append(start)
        progress(f"{size}, {kind}, {launcher.name}: {describe(start)}")
    for kind, starts in found.items():
        print_table(f"Seconds of a {kind} on {size}", starts)
