"""Formats the results of repeated runs."""

from __future__ import annotations

from collections.abc import Sequence
from statistics import median

from rich.table import Table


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
