"""Runs several systems in turns, and formats their results.

The speed of a shared machine drifts. So every system runs once, then a second time, and so on, and
the compared results come from the same minutes.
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

from everstep.trainer.selftest.commands import RunError, progress

Result = TypeVar("Result")


@dataclass(frozen=True, slots=True)
class Budget:
    """The number of `runs` per system. A system starts no new run once it has used `seconds`."""

    runs: int
    seconds: float


def take_turns(
    names: Sequence[str], budget: Budget, run: Callable[[str, Path], Result], scratch: Path
) -> tuple[dict[str, list[Result]], dict[str, str]]:
    """Run the systems in turns. Return their results, and the errors of systems without results.

    `run` gets a system's name and a directory below `scratch`, which is removed afterwards. A
    system that fails is not run again.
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
            except RunError as error:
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


def _reason(error: RunError) -> str:
    """Return the first line of an error, and the last line of its log, which gives the cause."""
    lines = str(error).strip().splitlines()
    return " ".join(dict.fromkeys((lines[0], lines[-1])))


def spread(values: Sequence[float], factor: float = 1.0) -> str:
    """Format the median, minimum and maximum of `values`."""
    middle, *ends = (_short(of(values) * factor) for of in (median, min, max))
    return f"{middle} ({' .. '.join(ends)})" if len(values) > 1 else middle


def _short(value: float) -> str:
    return f"{value:.0f}" if abs(value) >= 100 else f"{value:.3g}"


def verdict(found: float, most: float) -> str:
    """Return "met" if a value is within its target, and "missed" otherwise."""
    return "met" if found <= most else "missed"


def results_table(title: str, *columns: str) -> Table:
    """Return a table whose first column names the rows, and whose other columns hold numbers."""
    table = Table(title=title)
    table.add_column("")
    for name in columns:
        table.add_column(name, justify="right")
    return table
