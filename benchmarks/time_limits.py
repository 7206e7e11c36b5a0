"""Simulate Llama 70B in Slurm allocations of four hours, under everstep and under torchrun.

    python -m benchmarks.time_limits [--gpus 256 2048] [--cost launch=30]

Both launchers meet the same failures, have no spares, and get their next allocation in the same
way, but only everstep asks for single nodes. The first table has their goodput in %, and everstep's
lead with its 95 % interval. The second splits the lead of the requeued job by cause.

In a chain of jobs, everstep is still charged requeues for a day after each failed GPU, since it
needs them to exclude the node.
"""

from __future__ import annotations

import argparse
from dataclasses import replace
from math import exp
from statistics import fmean

from benchmarks.goodput import (
    CLUSTERS,
    LLAMA_70B,
    load_job,
    on_cluster,
    print_table,
    with_batch_script,
)
from benchmarks.lib.common import run_main
from everstep.elastic.allocation.requeues import BAD_SECONDS
from everstep.trainer.tools.simulation.answers import margin
from everstep.trainer.tools.simulation.engine import LOSSES, Result, simulate
from everstep.trainer.tools.simulation.failures import Scope
from everstep.trainer.tools.simulation.scenario import Policy, Scenario

CHAIN_SECONDS = 1.0
"""The gap between two jobs of a chain, as measured on an idle Slurm."""
LAUNCHERS = {"everstep": Policy.MEGATRON, "torchrun": Policy.TORCHRUN}
FAILURES = 1000

Runs = list[dict[Policy, Result]]
"""The results of each seed."""


def main() -> None:
    """Simulate and print."""
    parser = argparse.ArgumentParser(description="Simulate allocations of four hours.")
    parser.add_argument("--gpus", type=int, nargs="+", default=[256, 512, 1024, 2048, 4096])
    parser.add_argument("--cost", action="append", default=[], metavar="NAME=VALUE")
    parser.add_argument("--seeds", type=int, default=8)
    options = parser.parse_args()
    if min(options.gpus) < 1 or options.seeds < 2:
        parser.error("--gpus must be at least 1, and --seeds at least 2.")
    try:
        pairs = (pair.partition("=") for pair in options.cost)
        job = _with_costs(load_job(LLAMA_70B), {name: float(value) for name, _, value in pairs})
    except ValueError as error:
        parser.error(str(error))
    goodputs = {}
    causes = {}
    for gpus in options.gpus:
        sized = with_batch_script(on_cluster(job, gpus, CLUSTERS["slurm"], FAILURES))
        runs = {
            "requeued": _runs(sized, sized, options.seeds),
            "chained": _runs(*_chained(sized), options.seeds),
        }
        goodputs[sized.shape.workers] = _goodputs(runs)
        causes[sized.shape.workers] = _causes(runs["requeued"])
    _print("Four hours, no spares", goodputs)
    _print("Lead by cause", causes)


def _with_costs(job: Scenario, costs: dict[str, float]) -> Scenario:
    return replace(job, costs={**job.costs, **costs})


def _chained(job: Scenario) -> tuple[Scenario, Scenario]:
    """Return everstep's job and torchrun's as chains.

    everstep still requeues itself for as long as it excludes a node whose GPU has failed.
    """
    bad_nodes = job.failures.share(Scope.GPU) * BAD_SECONDS / job.between_failures
    routine = exp(-bad_nodes)
    mean_gap = routine * CHAIN_SECONDS + (1 - routine) * job.all_costs.requeue
    return _with_costs(job, {"requeue": mean_gap}), _with_costs(job, {"requeue": CHAIN_SECONDS})


def _runs(ours: Scenario, theirs: Scenario, seeds: int) -> Runs:
    return [
        simulate(ours, failures, [Policy.MEGATRON]) | simulate(theirs, failures, [Policy.TORCHRUN])
        for failures in map(ours.draw, range(seeds))
    ]


def _goodputs(by_way: dict[str, Runs]) -> dict[str, str]:
    cells = {}
    for way, runs in by_way.items():
        for name, policy in LAUNCHERS.items():
            cells[f"{name}, {way}"] = f"{100 * fmean(run[policy].goodput for run in runs):.2f}"
        leads = _differences(runs, "training")
        cells[f"**Lead, {way}**"] = f"{fmean(leads):+.3f}±{margin(leads):.3f}"
    return cells


def _causes(runs: Runs) -> dict[str, str]:
    return {name: f"{-fmean(_differences(runs, cause)):+.3f}" for cause, name in LOSSES.items()}


def _differences(runs: Runs, part: str) -> list[float]:
    """Return for each seed how many more points of its time everstep spends on this part."""

    def points(result: Result) -> float:
        return 100 * result.seconds[part] / sum(result.seconds.values())

    return [points(run[Policy.MEGATRON]) - points(run[Policy.TORCHRUN]) for run in runs]


def _print(title: str, by_size: dict[int, dict[str, str]]) -> None:
    columns = list(by_size.values())
    rows = [(name, *(column[name] for column in columns)) for name in columns[0]]
    print_table([(title, *(f"{gpus:,}" for gpus in by_size)), *rows])


if __name__ == "__main__":
    run_main(main)
