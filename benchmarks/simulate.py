"""Measure the simulator's speed, and its agreement with the planner.

    python -m benchmarks.simulate [--parts speed planner]

The part *speed* simulates one year with one seed under all policies, for
configs/llama-3.1-70b.yaml with more replicas and Llama 3's failures. Each size runs in a new
process, whose peak memory is reported. The time includes drawing the failures, but not reading the
job file and measuring its model.

The part *planner* prints the output of `everstep simulate JOB --verify 50` for the example jobs,
with and without --live-repairs.

For large jobs, the simulator approximates the planner's estimate to about 0.1 points.
"""

from __future__ import annotations

import argparse
import re
import time
from concurrent.futures import ProcessPoolExecutor
from itertools import product
from multiprocessing import get_context
from pathlib import Path

from rich.console import Console
from rich.table import Table

from benchmarks.lib.common import ROOT, run_main
from everstep.trainer.config.file import load
from everstep.trainer.tools.selftest.commands import progress
from everstep.trainer.tools.simulation.engine import simulate
from everstep.trainer.tools.simulation.from_job import scenario_of
from everstep.trainer.tools.simulation.scenario import Scenario
from everstep.trainer.tools.simulation.text import verdict
from everstep.trainer.tools.simulation.verify import verify

TARGETS = {100_000: "10 s", 1_000_000: "60 s, 2 GB"}


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description="Measure the simulator's speed and accuracy.")
    parts = ("speed", "planner")
    parser.add_argument("--parts", nargs="+", choices=parts, default=parts)
    options = parser.parse_args()
    if "speed" in options.parts:
        job = scenario_of(load(ROOT / "configs/llama-3.1-70b.yaml"), days=365)
        table = Table(
            "GPUs", "failures", "wall", "CPU", "memory", "target", title="Simulating one year"
        )
        for gpus, target in TARGETS.items():
            progress(f"a year of {gpus:,} GPUs")
            scenario = job.resized(gpus * job.shape.replicas // job.shape.workers)
            with ProcessPoolExecutor(1, get_context("spawn")) as pool:
                table.add_row(f"{gpus:,}", *pool.submit(_one_seed, scenario).result(), target)
        Console().print(table)
    if "planner" in options.parts:
        for name, live in product(("llama-3.1-70b", "deepseek-v3", "mixtral-8x7b"), (False, True)):
            progress(title := name + " --live-repairs" * live)
            job = scenario_of(load(ROOT / f"configs/{name}.yaml"), live_repairs=live)
            print(title, *verdict(list(verify(job, range(50)))), sep="\n")


def _one_seed(scenario: Scenario) -> tuple[str, ...]:
    wall, cpu = time.monotonic(), time.process_time()
    failures = scenario.draw(0)
    simulate(scenario, failures)
    seconds = time.monotonic() - wall, time.process_time() - cpu
    # getrusage would report the parent's peak, which a new program inherits.
    (kib,) = re.findall(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text())
    memory = f"{int(kib) * 1024 / 1e9:.2f} GB"
    return f"{len(failures):,}", *(f"{value:.1f} s" for value in seconds), memory


if __name__ == "__main__":
    run_main(main)
