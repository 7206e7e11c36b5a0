"""Measure the time to plan a layout change for a large job.

    python -m benchmarks.uneven

No process is started. The time covers the new layouts of the replicas that lost slots, the moves of
weights and optimizer state in each pipeline stage, and the process groups that each rank derives
for itself.
"""

from __future__ import annotations

import argparse
import time
from collections.abc import Callable
from random import Random
from statistics import median
from typing import TypeVar

from rich.console import Console
from rich.table import Table

from benchmarks.lib.common import run_main
from benchmarks.lib.layouts import plan_reshard
from benchmarks.lib.shapes import ModelShape, atom_counts, tensor_specs
from everstep.ntp.layout.atoms import atom_elements_by_axis
from everstep.ntp.layout.geometry import ParallelLayout, full_layout, with_active
from everstep.ntp.layout.groups import groups_of
from everstep.trainer.selftest.commands import progress

# A Llama-like model whose heads divide by 8 and 32.
SHAPE = ModelShape(
    layers=32,
    hidden=8192,
    heads=64,
    kv_groups=64,
    kv_channels=128,
    ffn=28672,
    vocab=128256,
    gated=True,
    bias=False,
    tied=False,
)
Result = TypeVar("Result")
PLANNED = (8, 16, 1, 4), (32, 128, 8, 1), (32, 128, 8, 40)
"""The TP degree, replicas, pipeline stages and failures of each job."""
TARGET_SECONDS = 0.050


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description="Measure the time to plan reduced-TP replicas.")
    parser.add_argument("--repetitions", type=int, default=9, help="Plans per job (default: 9).")
    repetitions = parser.parse_args().repetitions
    if repetitions < 1:
        parser.error("--repetitions must be at least 1.")
    Console().print(_planning(repetitions))


def _planning(repetitions: int) -> Table:
    table = Table(title=f"Planning a generation, milliseconds of CPU, median of {repetitions}")
    columns = (
        "job",
        "failures",
        "layouts",
        "moves",
        "groups of a rank",
        "total",
        "target",
        "",
    )
    for name in columns:
        table.add_column(name, justify="right")
    for tensor, replicas, stages, failures in PLANNED:
        progress(f"planning TP{tensor} x {stages} stages x {replicas} replicas")
        runs = [_plan(tensor, replicas, stages, failures, seed) for seed in range(repetitions)]
        together = median(sum(run) for run in runs)
        parts = [f"{median(part) * 1000:.1f}" for part in zip(*runs, strict=True)]
        table.add_row(
            f"TP{tensor} x {stages} x {replicas}",
            str(failures),
            *parts,
            f"{together * 1000:.1f}",
            f"{TARGET_SECONDS * 1000:.0f}",
            "met" if together <= TARGET_SECONDS else "missed",
        )
    return table


def _plan(tensor: int, replicas: int, stages: int, failures: int, seed: int) -> list[float]:
    """Return the CPU seconds of each part of planning, which never blocks."""
    counts, sizes = atom_counts(SHAPE), atom_elements_by_axis(tensor_specs(SHAPE))
    full = full_layout(counts, tensor, replicas)
    lost = Random(seed).sample(full.slots(), failures)
    vacant: dict[int, set[int]] = {}
    for ref in lost:
        vacant.setdefault(ref.replica, set()).add(ref.slot)
    seconds: list[float] = []

    def timed(work: Callable[[], Result]) -> Result:
        began = time.process_time()
        result = work()
        seconds.append(time.process_time() - began)
        return result

    def layouts() -> ParallelLayout:
        everybody = range(tensor)
        return ParallelLayout(
            tensor,
            tuple(
                with_active(r, tuple(s for s in everybody if s not in vacant[r.replica]))
                if r.replica in vacant
                else r
                for r in full.replicas
            ),
        )

    layout = timed(layouts)
    holders = frozenset(full.slots()) - frozenset(lost)
    # Every stage has the same layout and holders, and so the same moves.
    timed(lambda: plan_reshard(full, layout, holders, sizes))
    timed(lambda: groups_of(0, layout, stages))
    return seconds


if __name__ == "__main__":
    run_main(main)
