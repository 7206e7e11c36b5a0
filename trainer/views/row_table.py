"""The table in which `everstep plan` and `everstep simulate` print their results."""

from __future__ import annotations

from collections.abc import Iterable

from rich.table import Table
from rich.text import Text


def row_table(rows: Iterable[tuple[str, str]]) -> Table:
    """Return a two-column table of labels and values."""
    table = Table.grid(padding=(0, 2))
    for name, value in rows:
        table.add_row(Text(name, style="dim"), value)
    return table
