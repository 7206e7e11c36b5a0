"""Measure the overhead of the numerical checks, and the time to recover from a faulty GPU.

    python -m benchmarks.sanity [--steps 200] [--runs 10]

The first table shows the cost of the checks in normal steps (`benchmarks.lib.checked_steps`). The
second table compares the speed of a state digest with a copy of the same bytes.

The third table shows the time from a fault to the next committed step, for a killed worker and for
a device that keeps computing wrong results. megatron-core's rerun state machine needs two job
restarts for such a device. That baseline is estimated from everstep's own restart, which resumes
from a checkpoint of the previous step.
"""

from __future__ import annotations

import argparse
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from statistics import median, quantiles

import torch
import yaml
from rich.console import Console
from rich.table import Table

from benchmarks.lib.checked_steps import cost_of_checks
from benchmarks.lib.common import run_main
from benchmarks.lib.pairs import SHAPE
from everstep.elastic.run_files.lines import read_summary
from everstep.ntp.layout.geometry import full_layout
from everstep.trainer.config.file import load
from everstep.trainer.model.own_loop.metadata import model_metadata
from everstep.trainer.own_loop.rerun.state_digest import Compared, state_digest
from everstep.trainer.own_loop.step.shard_state import ShardState
from everstep.trainer.selftest.commands import (
    DEMO_CONFIG,
    command,
    everstep_command,
    progress,
    read_lines,
    scratch_folder,
    wait_for,
)

TWO_WORKERS = (
    *SHAPE,
    "cluster.nodes=1",
    "cluster.devices_per_node=2",
    "parallel.tensor=2",
    "parallel.replicas=1",
    "train.global_batch_size=4",
)
"""Settings of a job whose steps take a quarter of a second."""

FAULT_STEP, STEPS = 20, 40
"""The demo's job has steps of about a quarter of a second on two cores."""
WRONG = {"at_step": FAULT_STEP, "target": {"replica": 1, "slot": 2}}
FAULTS = {
    "a worker is killed": {**WRONG, "kind": "sigkill"},
    "a device keeps computing NaNs": {**WRONG, "kind": "nan_loss", "args": {"persistent": True}},
}
BAD_DATA = {"at_step": FAULT_STEP, "target": {"samples": [0]}, "kind": "nan_loss"}


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(
        description="Measure the cost and speed of detecting numerical faults."
    )
    parser.add_argument("--steps", type=int, default=200, help="Timed steps (default: 200).")
    parser.add_argument("--runs", type=int, default=10, help="Faults of each kind (default: 10).")
    options = parser.parse_args()
    if options.steps < 2 or options.runs < 1:
        parser.error("--steps must be at least 2, and --runs at least 1.")
    console = Console()
    with scratch_folder() as scratch:
        console.print(
            cost_of_checks(load(DEMO_CONFIG, TWO_WORKERS), options.steps, scratch / "checks")
        )
        console.print(_digests())
        console.print(_recoveries(options.runs, scratch / "recoveries"))


def _digests() -> Table:
    """Compare a digest of the parameters and moments with a copy of them, on one core."""
    torch.set_num_threads(1)
    shape = model_metadata(
        load(DEMO_CONFIG, ("model.hidden_size=512", "model.ffn_hidden_size=1376"))
    )
    layout = full_layout(shape.counts, 1, 1).replicas[0]
    specs = shape.tensors
    state = ShardState(specs, layout, 0, torch.float32, torch.device("cpu"))
    copies = [torch.empty_like(buffer) for buffer in state.persistent]

    def copy() -> None:
        for target, source in zip(copies, state.persistent, strict=True):
            target.copy_(source)

    kinds = [Compared.of(flat, state.shards.sharded) for flat in state.persistent]
    size = sum(buffer.nbytes for buffer in state.persistent)
    table = Table(title=f"{size / 1e6:.0f} MB of state, one core")
    for name in ("operation", "GB/s", "time relative to a copy"):
        table.add_column(name, justify="right")
    copied = _seconds(copy)
    for name, seconds in (("copy", copied), ("digest", _seconds(lambda: state_digest(kinds)))):
        table.add_row(name, f"{size / seconds / 1e9:.2f}", f"{seconds / copied:.2f}")
    return table


def _seconds(work: Callable[[], object], times: int = 11) -> float:
    taken = []
    for _ in range(times):
        began = time.perf_counter()
        work()
        taken.append(time.perf_counter() - began)
    return median(taken)


def _recoveries(runs: int, scratch: Path) -> Table:
    """Measure the seconds from a fault to the next committed step."""
    table = Table(title=f"From a fault to the next committed step, {runs} runs each")
    for name in ("fault", "median, s", "quartiles, s"):
        table.add_column(name, justify="right")
    found: dict[str, list[float]] = {}
    for number in range(runs):
        for name, fault in FAULTS.items():
            progress(f"run {number + 1} of {runs}: {name}")
            folder = scratch / f"{name.split()[1]}{number}"
            _run(folder, fault, ())
            (failure,) = read_summary(folder)["failures"]
            found.setdefault(name, []).append(failure["recover_seconds"])
        progress(f"run {number + 1} of {runs}: two restarts")
        restart = _restart(scratch / f"restart{number}")
        found.setdefault("the same device, found by two job restarts", []).append(2 * restart)
    for name, seconds in found.items():
        low, _, high = quantiles(seconds, n=4) if len(seconds) > 1 else seconds * 3
        table.add_row(name, f"{median(seconds):.2f}", f"{low:.2f} to {high:.2f}")
    return table


def _run(folder: Path, fault: object, overrides: Sequence[str], exits: int = 0) -> None:
    faults = folder.with_suffix(".yaml")
    faults.parent.mkdir(parents=True, exist_ok=True)
    faults.write_text(yaml.safe_dump([fault]))
    arguments = everstep_command(DEMO_CONFIG, (f"train.steps={STEPS}", *overrides), folder)
    log = folder.with_suffix(".log")
    with command([*arguments, "--faults", str(faults)], log) as process:
        wait_for(process, log, lambda: f"{folder.name} runs", expected_code=exits)


def _restart(folder: Path) -> float:
    """Return the seconds from the command's start to the first committed step of a resumed job."""
    halts = ("rerun.on_correct_result=halt",)
    _run(folder, BAD_DATA, halts, exits=17)
    began = time.monotonic()
    _run(folder, BAD_DATA, ())
    entries = read_lines(folder / "journal.jsonl")
    restarted = next(n for n, entry in enumerate(entries) if entry["event"] == "restart")
    resumed = next(entry for entry in entries[restarted:] if entry["event"] == "resumed")
    return float(resumed["at"]) - float(entries[restarted]["booted_at"]) - began


if __name__ == "__main__":
    run_main(main)
