"""Counts one step of everstep and of Megatron on emulated GPUs, and compares with the targets."""

from __future__ import annotations

import json
import sys
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from benchmarks.overhead.commands import with_everstep, with_megatron
from benchmarks.overhead.jobs import REPLICAS, RESULT_FILE, Job
from everstep.trainer.selftest.commands import RunError, command, log_tail, progress, wait_for

LAYOUTS = {"DP4": Job(), "EP4": Job(expert=REPLICAS)}
LIMIT_SECONDS = 600.0
FIGURES = {
    "sent": "bytes sent per parameter",
    "exposed": "of these, not overlapped with compute",
    "traffic": "bytes of memory traffic per parameter, outside forward and backward",
    "launches": "kernel launches outside forward and backward",
    "syncs": "host syncs",
    "state": "bytes of state per parameter",
}
PER_STEP = ("launches", "syncs")
TARGETS = {"DP4": {"sent": 5.0, "exposed": 0.7, "traffic": 35, "syncs": 2, "state": 12}}
"""everstep's targets with one mirror. Kernel launches also have a target in every layout."""
LAUNCHES_RATIO = 2


@dataclass(frozen=True, slots=True)
class Row:
    """One count, as the maximum over the ranks to one decimal. `sites` are everstep's call
    sites."""

    figure: str
    everstep: float
    megatron: float
    target: float | None
    sites: Sequence[tuple[str, float]]

    @property
    def is_missed(self) -> bool:
        """Whether the count has a target, and exceeds it."""
        return self.target is not None and self.everstep > self.target


def count(layout: str, scratch: Path) -> Iterator[Row]:
    """Run both sides. Raises RunError if one fails, or if the emulator reports a fault."""
    job, folders = LAYOUTS[layout], (scratch / "everstep", scratch / "megatron")
    progress(f"counting {layout}")
    ours = _results(with_everstep(job, folders[0]), folders[0])
    theirs = _results(with_megatron(job, folders[1]), folders[1])
    for figure in FIGURES:
        unit = 1 if figure in PER_STEP else theirs[0]["parameters"]
        sites = _largest(ours, figure, unit)
        everstep, megatron = (
            round(sum(amount for _, amount in amounts), 1)
            for amounts in (sites, _largest(theirs, figure, unit))
        )
        targets = {**TARGETS.get(layout, {}), "launches": LAUNCHES_RATIO * megatron}
        yield Row(figure, everstep, megatron, targets.get(figure), sites)


def _results(arguments: Sequence[str], folder: Path) -> list[Any]:
    emulator = [sys.executable, "-m", "tests.emulator", "--gpus", str(REPLICAS), "--"]
    log, journal = folder.with_suffix(".log"), folder / "run" / "journal.jsonl"

    def state() -> str:
        # everstep would replace its failing workers forever.
        if journal.exists() and '"event":"failure"' in journal.read_text():
            raise RunError(f"A worker failed. The log ends with:\n{log_tail(log)}")
        return f"{folder.name} is running"

    with command([*emulator, *arguments], log) as process:
        wait_for(process, log, state, LIMIT_SECONDS)
    return [json.loads((folder / RESULT_FILE.format(rank)).read_text()) for rank in range(REPLICAS)]


def _largest(ranks: Sequence[Any], figure: str, unit: int) -> list[tuple[str, float]]:
    sites: Counter[str] = max(
        (Counter(worker["counts"][figure]) for worker in ranks), key=Counter.total
    )
    return [(site, amount / unit) for site, amount in sites.most_common() if amount]
