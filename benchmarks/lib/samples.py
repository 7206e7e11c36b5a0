"""Runs of systems that take turns, and how their figures are printed.

The speed of a shared machine drifts. So each system runs once, then each a second time, and so on,
and what is compared comes from the same minutes.
"""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from shutil import rmtree
from statistics import median
from typing import TypeVar

from rich.table import Table

from benchmarks.lib.common import BenchmarkError, progress

Result = TypeVar("Result")


@dataclass(frozen=True, slots=True)
class Budget:
    """Each system has so many `runs`, but no further one after `seconds`."""

    runs: int
    seconds: float


def take_turns(
    names: Sequence[str], budget: Budget, run: Callable[[str, Path], Result], scratch: Path
) -> tuple[dict[str, list[Result]], dict[str, str]]:
    """The results of all systems that have some, and why the others have none.

    `run` gets a system's name and a folder below `scratch`, which is removed afterwards. A system
    that fails has no further run.
    """
    found: dict[str, list[Result]] = defaultdict(list)
    missing: dict[str, str] = {}
    left = dict.fromkeys(names, budget.seconds)
    for number in range(budget.runs):
        for name in names:
            if left[name] <= 0:
                continue
            progress(f"{scratch.name}: {name}, run {number + 1} of {budget.runs}")
            folder = scratch / f"{number} {name}"
            began = time.monotonic()
            try:
                result = run(name, folder)
            except BenchmarkError as error:
                progress(str(error))
                left[name] = 0.0
                if name not in found:
                    missing[name] = _reason(error)
            else:
                found[name].append(result)
                left[name] -= time.monotonic() - began
            finally:
                rmtree(folder, ignore_errors=True)
    return dict(found), missing


def _reason(error: BenchmarkError) -> str:
    """What failed, and the last line of its log, which says why."""
    lines = str(error).strip().splitlines()
    return " ".join(dict.fromkeys((lines[0], lines[-1])))


def spread(values: Sequence[float], factor: float = 1.0) -> str:
    """Median, least and most."""
    middle, *ends = (_short(of(values) * factor) for of in (median, min, max))
    return f"{middle} ({' .. '.join(ends)})" if len(values) > 1 else middle


def _short(value: float) -> str:
    return f"{value:.0f}" if abs(value) >= 100 else f"{value:.3g}"


def verdict(found: float, most: float) -> str:
    """Whether a figure meets its target."""
    return "met" if found <= most else "missed"


def figures_table(title: str, *columns: str) -> Table:
    """A table whose first column names the rows; the others have figures."""
    table = Table(title=title)
    table.add_column("")
    for name in columns:
        table.add_column(name, justify="right")
    return table
