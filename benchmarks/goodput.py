"""Simulate everstep and its alternatives on the same failures, for the README's table.

    python -m benchmarks.goodput [--gpus 2048 16384] [--set megatron.warm_up=script]

This is `everstep simulate --estimate` for each size, batch rule and speed of repairs, with failures
that vary less between seeds (`benchmarks.lib.stratified`). The job is Llama 3.1 70B, or 8B below
256 GPUs. Each cell has the goodput over all paid GPUs, and the best number of spare nodes.
"""

from __future__ import annotations

import argparse
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import cache
from itertools import product
from pathlib import Path
from statistics import fmean
from typing import NamedTuple

from benchmarks.lib.common import ROOT, run_main
from benchmarks.lib.stratified import Stratified
from everstep.elastic.planning.megatron.full_replicas import rules_of
from everstep.elastic.simulation.answers import margin
from everstep.elastic.simulation.failures import DAY, PRESETS, Poisson
from everstep.elastic.simulation.scenario import Policy, Scenario
from everstep.elastic.simulation.spares import Trials
from everstep.trainer.config.file import load, merged, overridden
from everstep.trainer.config.megatron import MegatronConfig
from everstep.trainer.operations.simulation_scenario import scenario_of
from everstep.trainer.selftest.commands import progress

SIZES = 64, 256, 1024, 2048, 4096, 16_384, 131_072
CLUSTERS = {"owned": PRESETS["llama3"], "rented": PRESETS["llama3"].repaired_in(1)}
ROWS = {
    "exact": {
        "everstep": Policy.MEGATRON,
        "NVRx": Policy.NVRX,
        "torchrun": Policy.TORCHRUN,
    },
    "free": {
        "everstep": Policy.MEGATRON,
        "Restart on the healthy nodes": Policy.RESTART,
        "Drop replicas": Policy.DROP,
        "Drop replicas, ideal stalls": Policy.IDEAL_DROP,
    },
}
"""The policies that compete under each rule for the global batch."""
SETTINGS = {"exact": (), "free": ("train.batch_tolerance=0.5",)}
SEARCH_SEEDS = 6
"""The most seeds with which the best number of spares is sought."""


class Cell(NamedTuple):
    """A policy's paid goodput in % for each seed, with its best number of spare nodes."""

    goodputs: list[float]
    spares: int


Column = dict[tuple[str, str], Cell]
"""The cells of one size, by batch rule and name."""


def main() -> None:
    """Simulate and print."""
    parser = argparse.ArgumentParser(description="Simulate the README's table of goodput.")
    parser.add_argument("--gpus", type=int, nargs="+", default=SIZES)
    parser.add_argument("--clusters", nargs="+", choices=CLUSTERS, default=list(CLUSTERS))
    parser.add_argument("--job", type=Path, help="Another job file, which is resized to --gpus.")
    parser.add_argument("--set", action="append", default=[], help="Change a setting of the job.")
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--failures", type=int, default=2000, help="The failures of each seed.")
    options = parser.parse_args()
    if min(*options.gpus, options.failures, options.seeds - 1) < 1:
        parser.error("--gpus and --failures must be at least 1, and --seeds at least 2.")
    columns: dict[str, dict[int, Column]] = {cluster: {} for cluster in options.clusters}
    for gpus in options.gpus:
        progress(f"{gpus:,} GPUs")
        file = options.job or ROOT / f"configs/llama-3.1-{8 if gpus < 256 else 70}b.yaml"
        for cluster, batch in product(columns, ROWS):
            try:
                job = _job(file, *SETTINGS[batch], *options.set)
            except ValueError as error:
                parser.error(str(error))
            scenario = on_cluster(job, gpus, CLUSTERS[cluster], options.failures)
            column = columns[cluster].setdefault(scenario.shape.workers, {})
            # Whether spares run out depends on how long repairs overlap, which varies the most.
            seeds = options.seeds * (8 if (cluster, batch) == ("owned", "exact") else 1)
            column |= _cells(scenario, batch, range(seeds))
    for cluster, by_size in columns.items():
        print("", *(f"| {' | '.join(row)} |" for row in _table(cluster, by_size)), sep="\n")


@cache
def _job(file: Path, *settings: str) -> Scenario:
    # The files in configs/ have no script, so they would refuse the settings of Megatron's loop.
    config = load(file, [each for each in settings if not each.startswith("megatron.")])
    tree = merged(config.megatron.model_dump(), overridden(settings).get("megatron", {}))
    config = config.model_copy(update={"megatron": MegatronConfig.model_validate(tree)})
    return scenario_of(config, spare_nodes=0, planner=False)


def on_cluster(job: Scenario, gpus: int, source: Poisson, failures: int) -> Scenario:
    """Return the job on about `gpus` GPUs, for as long as it takes to have so many failures."""
    shape, together = job.shape, rules_of(job.on_megatron).replicas_together
    job = job.resized(together * max(1, gpus // (shape.tensor * shape.stages * together)))
    job = replace(job, failures=Stratified(source.rate, source.causes, first_spare=job.nodes))
    return replace(job, days=failures * job.between_failures / DAY)


def _cells(scenario: Scenario, batch: str, seeds: Sequence[int]) -> Column:
    search = trials = Trials(scenario, seeds[:SEARCH_SEEDS], "", lambda _, seeds: seeds)
    if len(seeds) > SEARCH_SEEDS:
        trials = Trials(scenario, seeds, "", lambda _, seeds: seeds)
    cells = {}
    for name, policy in ROWS[batch].items():
        spares = search.best_spares(policy)
        paid = [
            100 * run.goodput * trials.paid_share(spares) for run in trials.runs(policy, spares)
        ]
        cells[batch, name] = Cell(paid, spares)
    return cells


def _table(cluster: str, by_size: dict[int, Column]) -> Iterator[Sequence[str]]:
    """Yield the rows of goodput, and then everstep's leads with their 95 % intervals."""
    yield f"{cluster.title()} cluster", "Batch", *(f"{gpus:,}" for gpus in by_size)
    yield ["---"] * (2 + len(by_size))
    rows, columns = [(batch, name) for batch in ROWS for name in ROWS[batch]], by_size.values()
    for batch, name in rows:
        cells = (column[batch, name] for column in columns)
        yield name, batch, *(f"{fmean(cell.goodputs):.1f} ({cell.spares})" for cell in cells)
    for batch, name in rows:
        if name != "everstep":
            leads = (_lead(column[batch, "everstep"], column[batch, name]) for column in columns)
            yield f"everstep minus {name}", batch, *leads


def _lead(ours: Cell, theirs: Cell) -> str:
    leads = [a - b for a, b in zip(ours.goodputs, theirs.goodputs, strict=True)]
    return f"{fmean(leads):+.2f}±{margin(leads):.2f}"


if __name__ == "__main__":
    run_main(main)
