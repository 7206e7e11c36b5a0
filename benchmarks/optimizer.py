"""What dividing the optimizer's state among replicas saves, and what it costs.

    python -m benchmarks.optimizer [--pairs 4] [--steps 30]

Two tables. The first is computed from the layout of a model of 8 billion parameters, in bfloat16,
at full strength: what a device holds of the optimizer's state (master parameters and moments), and
of everything (parameters and gradients too), beside what it holds if the state is not divided; and
what it receives of parameters in each step beside the gradients that it receives anyway. The second
has the speed of the same job with and without, in turns (`benchmarks.pairs`).
"""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from contextlib import nullcontext
from pathlib import Path

from rich.console import Console
from rich.table import Table

from benchmarks.common import run_main, scratch_folder
from benchmarks.overhead import SHAPE
from benchmarks.pairs import WITH, WITHOUT, cost_table
from benchmarks.samples import verdict
from benchmarks.shapes import ModelShape, atom_counts, tensor_specs
from everstep.elastic.planning.optimizer_parts import assign_parts
from everstep.ntp.layout.geometry import full_layout
from everstep.ntp.layout.parts import Part
from everstep.ntp.model.local_shards import LocalShards

LARGE = ModelShape(
    layers=32,
    hidden=4096,
    heads=32,
    kv_groups=8,
    kv_channels=128,
    ffn=14336,
    vocab=128256,
    gated=True,
    bias=False,
    tied=False,
    norm_bias=False,
)
TENSOR = 8
MIRRORS = (0, 1, 2)
REPLICAS = (2, 4, 8, 32)
MOST_BEYOND = 0.01
"""Of the whole state, what a device may hold beyond its share."""

PARAMETER_BYTES, GRADIENT_BYTES, STATE_BYTES = 2, 4, 12
LEAST_SPEED = 0.95
JOB = (*SHAPE, "parallel.tensor=2", "parallel.replicas=4", "cluster.devices_per_node=4")


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description="Memory and speed of a divided optimizer.")
    parser.add_argument("--pairs", type=int, default=4, help="jobs of each, even (default 4)")
    parser.add_argument("--steps", type=int, default=30, help="steps that count (default 30)")
    options = parser.parse_args()
    if options.pairs < 4 or options.pairs % 2 or options.steps < 1:
        parser.error("--pairs must be even and at least 4, --steps at least 1")
    console = Console()
    console.print(_memory())
    with scratch_folder() as scratch:
        console.print(_speed(options.pairs, options.steps, scratch))


def _memory() -> Table:
    specs = tensor_specs(LARGE)
    shards = full_layout(atom_counts(LARGE), TENSOR, 1).replicas[0].shards
    whole = LocalShards(specs, shards, 0).total
    table = Table(title=f"{whole * TENSOR / 1e9:.1f} billion parameters, TP{TENSOR}")
    for name in (
        "replicas",
        "mirrors",
        "state, times the whole",
        "share",
        "",
        "all, times the whole",
        "received, times the gradients",
    ):
        table.add_column(name, justify="right")
    for replicas in REPLICAS:
        sizes = [
            LocalShards(specs, shards, 0, Part(number, replicas)).total
            for number in range(replicas)
        ]
        for mirrors in MIRRORS:
            copies = 1 + mirrors
            if copies > replicas:
                continue
            spots = {replica: frozenset({(0, 0, replica)}) for replica in range(replicas)}
            holders = assign_parts(replicas, copies, (), spots)
            most = max(_held(sizes, holders, replica) for replica in spots) / whole
            share = copies / replicas
            # A ring all-reduce receives the gradients of all other replicas' parts, and their sums.
            gradients = 2 * (replicas - 1) / replicas * GRADIENT_BYTES
            received = max(0.0, 1 - share) * PARAMETER_BYTES / gradients
            model = PARAMETER_BYTES + GRADIENT_BYTES
            every = (model + STATE_BYTES * most) / (model + STATE_BYTES)
            table.add_row(
                str(replicas),
                str(mirrors),
                f"{most:.4f}",
                f"{share:.4f}",
                verdict(most, share + MOST_BEYOND),
                f"{every:.2f}",
                f"{received:.2f}",
            )
    return table


def _held(sizes: Sequence[int], holders: Sequence[Sequence[int]], replica: int) -> int:
    return sum(size for size, held in zip(sizes, holders, strict=True) if replica in held)


def _speed(pairs: int, counted: int, scratch: Path) -> Table:
    title = f"An optimizer that is divided among 4 replicas, {pairs} pairs of {counted} steps"
    settings = {WITH: (*JOB, "train.shard_optimizer=true"), WITHOUT: JOB}
    return cost_table(title, pairs, counted, LEAST_SPEED, scratch, lambda: nullcontext(settings))


if __name__ == "__main__":
    run_main(main)
