"""Parses a failure trace in CSV, as spreadsheets save it."""

from __future__ import annotations

import csv
import re
from collections.abc import Iterator
from contextlib import suppress
from itertools import chain
from math import inf, isclose

from everstep.trainer.tools.simulation.failure_traces.records import (
    LineError,
    Record,
    keyword,
    node_name,
)
from everstep.trainer.tools.simulation.failure_traces.times import to_days
from everstep.trainer.tools.simulation.failures import Scope

# If a header has several of a column's names, the first in this list counts.
_COLUMNS = {
    "node": ("node", "nodeid", "nodename", "host", "hostname"),
    "start_day": ("startday", "startdays", "startdate"),
    "end_day": ("endday", "enddays", "enddate"),
    "scope": ("scope", "scopes", "failurescope"),
}
_REQUIRED = "node", "start_day", "end_day"
_SCOPES = {keyword(scope): scope for scope in Scope}
_TOTALS = {"total", "totals", "subtotal", "grandtotal", "sum", "average", "summe", "gesamt"}
_UNITS = {"", "d", "day", "days", "date", "utc"}
_LAST_HEADER_LINE = 10_000
"""Searching all of a large file that is no trace would take minutes."""


def from_csv(lines: list[str]) -> list[Record]:
    """Return the outages below the header, without empty rows, comments, units and totals."""
    header_line, separator, header = _find_header(lines)
    columns = _columns(header)
    failures: list[tuple[int, str, str, str, str]] = []
    table: list[list[str]] = []
    for line, cells in _rows(lines, header_line, separator):
        row = {name: cells[at] for name, at in columns.items() if at < len(cells)}
        node, start, end, scope = (row.get(name, "") for name in _COLUMNS)
        if not (node or start or end or scope) or cells == header:
            continue
        is_comment = re.match(r"#+( |$)", cells[0]) and not re.search(r"\d", start)
        is_total = keyword(scope) not in _SCOPES and {keyword(node), keyword(cells[0])} & _TOTALS
        is_units = not (failures or keyword(node)) and {keyword(start), keyword(end)} <= _UNITS
        if is_comment or is_total or is_units:
            continue
        if any(cell.isdigit() or keyword(cell) in _SCOPES for cell in cells[len(header) :]):
            raise LineError(
                line,
                f"This row has {len(cells)} cells, but the header has {len(header)}. Name every "
                f"column, and put quotes around values that contain {separator!r}.",
            )
        if scope and keyword(scope) not in _SCOPES:
            raise LineError(line, f"The scope {scope!r} is not one of {', '.join(Scope)}.")
        failures.append((line, node_name(node), start, end, keyword(scope)))
        table.append(cells)

    if "scope" not in columns and (name := _column_of_scopes(header, table)) is not None:
        raise LineError(
            header_line,
            f"The column {name!r} seems to say what failed. Rename it to scope, or remove it if "
            "each failure took out its whole node.",
        )
    if len(failures) > 1 and not any(node or scope == "job" for _, node, _, _, scope in failures):
        raise LineError(failures[0][0], "The column node is empty. Name the node of each failure.")
    days = to_days(
        [(n, text) for n, _, start, end, _ in failures for text in (start, end or start)]
    )
    records: list[Record] = []
    for line, node, start, end, scope in failures:
        if end and days[end] < days[start]:
            raise LineError(line, f"The outage ends at {end!r}, before its start at {start!r}.")
        is_unlabeled = not (node or scope) and len(records) > 1 and line == failures[-1][0]
        if is_unlabeled and isclose(days[start], sum(r.start for r in records), rel_tol=1e-3):
            raise LineError(line, "This looks like a row of totals. Remove it, or name its node.")
        records.append(
            Record(line, node, days[start], days.get(end, inf), _SCOPES[scope or "node"])
        )
    return records


def _find_header(lines: list[str]) -> tuple[int, str, list[str]]:
    """Return the header's line number, separator and cells."""
    closest = 1
    fewest = list(_REQUIRED)
    for line in range(1, min(len(lines), _LAST_HEADER_LINE) + 1):
        for separator in ",;\t|":
            # A title need not be valid CSV.
            with suppress(LineError):
                _, cells = next(_rows(lines, line, separator))
                columns = _columns(cells)
                if not (missing := [name for name in _REQUIRED if name not in columns]):
                    return line, separator, cells
                if len(missing) < len(fewest):
                    closest = line
                    fewest = missing
    cause = f"This line lacks {', '.join(fewest)}" if any(lines) else "The file is empty"
    raise LineError(
        closest,
        "The header must be node,start_day,end_day and optionally scope, separated by commas, "
        f"semicolons or tabs. {cause}.",
    )


def _columns(header: list[str]) -> dict[str, int]:
    """Return the position of each known column. A remark in parentheses is no part of a name."""
    positions = {keyword(cell.partition("(")[0]): at for at, cell in enumerate(header)}
    positions |= {keyword(cell): at for at, cell in enumerate(header)}
    positions |= {keyword(cell): at for at, cell in enumerate(header) if cell in _COLUMNS}
    return {
        column: positions[name]
        for column, names in _COLUMNS.items()
        for name in reversed(names)
        if name in positions
    }


def _column_of_scopes(header: list[str], table: list[list[str]]) -> str | None:
    """Return the name of an unknown column that holds only scopes, and not only the default."""
    for at, name in enumerate(header):
        values = {keyword(cells[at]) for cells in table if at < len(cells)} - {"", "node"}
        if values and values <= _SCOPES.keys() and at not in _columns(header).values():
            return name
    return None


def _rows(lines: list[str], first: int, separator: str) -> Iterator[tuple[int, list[str]]]:
    """Yield each row's line number and cells, starting with line number `first`."""
    # Only a row with an open quote runs on into the added empty line.
    rest = chain((lines[at] for at in range(first - 1, len(lines))), [""])
    reader = csv.reader(rest, delimiter=separator, skipinitialspace=True)
    line = first
    try:
        for cells in reader:
            if cells and first + reader.line_num > len(lines) + 1:
                raise LineError(line, "A quote in this row is never closed.")
            yield line, [cell.strip() for cell in cells]
            line = first + reader.line_num
    except csv.Error as error:
        raise LineError(line, f"This is not CSV: {error}. Check the row's quotes.") from None
