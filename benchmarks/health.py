"""Measure the overhead of monitoring a node's hardware, and the time to detect a failure.

    python -m benchmarks.health [--samples 20] [--seconds 60]

`benchmarks.lib.watched_node` monitors a node of eight GPUs as an agent does, at the default
intervals. The driver is the mock `benchmarks.lib.fake_nvml`, whose calls take as long as real ones,
and the kernel log and network cards are files. So the CPU time includes everstep and nvidia-ml-py,
but no real driver.

Errors are written at random moments, and the time until each is detected is measured. The time from
detection to the journal comes from a job with injected errors. Finally, the long burn-in is run
repeatedly on a device that gets a random one in 1,000 matmuls wrong.
"""

from __future__ import annotations

import argparse
import json
import random
import sys
from collections.abc import Iterator
from pathlib import Path
from statistics import median
from typing import Any

import torch
from rich.console import Console
from rich.table import Table
from torch import Tensor

from benchmarks.lib.common import run_main
from benchmarks.lib.fake_nvml import VARIABLE, build
from everstep.trainer.burn_in.checks import LONG, check_device
from everstep.trainer.burn_in.findings import BurnInOutcome
from everstep.trainer.selftest.commands import (
    DEMO_CONFIG,
    command,
    progress,
    run_everstep,
    scratch_folder,
    wait_for,
)

HARMLESS_XID = 37
"""An XID that a GPU can report repeatedly without consequences."""
WRONG = 0.001
Row = tuple[str, float, float, str]
"""A measurement's name, value, target and unit."""


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(
        description="Measure the cost and speed of hardware monitoring."
    )
    parser.add_argument(
        "--samples", type=int, default=20, help="Errors of each kind (default: 20)."
    )
    parser.add_argument(
        "--seconds",
        type=float,
        default=60.0,
        help="Duration of the overhead measurement (default: 60).",
    )
    options = parser.parse_args()
    if options.samples < 1 or options.seconds <= 0:
        parser.error("--samples must be at least 1, and --seconds more than 0.")
    table = Table(title=f"Monitoring a node of eight GPUs, medians of {options.samples}")
    table.add_column("")
    for name in ("value", "target", "ratio"):
        table.add_column(name, justify="right")
    with scratch_folder() as scratch:
        for what, figure, target, unit in _rows(options.samples, options.seconds, scratch):
            ratio = f"{figure / target:.2f}"
            table.add_row(what, f"{figure:.3g} {unit}", f"{target:g} {unit}", ratio)
    Console().print(table)


def _rows(samples: int, seconds: float, scratch: Path) -> Iterator[Row]:
    node = _watch(samples, seconds, scratch / "node")
    yield "CPU use, of one core", 100 * node["share"], 0.5, "%"
    yield "memory", node["memory"], 30, "MiB"
    yield "threads", node["threads"], 1, ""
    yield "detecting a process exit", 1000 * median(node["exit"]), 50, "ms"
    yield "detecting a driver error event", 1000 * median(node["event"]), 100, "ms"
    yield "detecting a bad polled value", median(node["polls"]), 1.5, "intervals"
    known = median(node["log"]) + _seconds_to_journal(samples, scratch / "job")
    yield "from an XID in the kernel log to the journal", 1000 * known, 100, "ms"
    found = sum(_is_found(seed) for seed in range(samples))
    yield "the long burn-in detects 1 wrong matmul in 1,000", found, samples, "times"


def _watch(samples: int, seconds: float, folder: Path) -> dict[str, Any]:
    """Run `benchmarks.lib.watched_node`, and return its results."""
    folder.mkdir()
    build(folder)
    log = folder.with_suffix(".log")
    arguments = ["-m", "benchmarks.lib.watched_node", str(folder), str(seconds), str(samples)]
    environment = {"LD_LIBRARY_PATH": str(folder), VARIABLE: str(folder / "driver")}
    with command([sys.executable, *arguments], log, environment) as process:
        wait_for(process, log, lambda: "monitoring a node", seconds + 30.0 * samples)
    found: dict[str, Any] = json.loads(log.read_text().splitlines()[-1])
    return found


def _seconds_to_journal(samples: int, run_dir: Path) -> float:
    """Return the median time from an agent's detection of a failure to its journal entry."""
    faults = [
        {
            "at_step": 5 + 30 * (number // 8),
            "target": {"replica": number % 2, "slot": number // 2 % 4},
            "kind": "xid",
            "args": {"code": HARMLESS_XID},
        }
        for number in range(samples)
    ]
    steps = f"train.steps={10 + 30 * (1 + samples // 8)}"
    run = run_everstep(DEMO_CONFIG, [steps], faults, run_dir)
    failures = [entry for entry in run.journal if entry["event"] == "failure"]
    progress(f"the journal has {len(failures)} of {samples} errors")
    return float(median(entry["at"] - entry["detected_at"] for entry in failures))


def _is_found(seed: int) -> bool:
    """Return whether the long burn-in detects a device that gets one in 1,000 matmuls wrong."""
    chance = random.Random(seed)

    def multiply(left: Tensor, right: Tensor) -> Tensor:
        product = left @ right
        if chance.random() < WRONG:
            product[chance.randrange(product.shape[0]), chance.randrange(product.shape[1])] += 1
        return product

    findings = check_device(torch.device("cpu"), (torch.float32,), LONG, multiply)
    return next(findings).outcome is BurnInOutcome.WRONG


if __name__ == "__main__":
    run_main(main)
