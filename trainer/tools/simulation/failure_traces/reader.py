"""Turns the contents of a trace file into the simulator's source of failures."""

from __future__ import annotations

import json
import re
from math import inf

from everstep.trainer.tools.simulation.failure_traces.csv_rows import from_csv
from everstep.trainer.tools.simulation.failure_traces.json_events import from_json, is_json
from everstep.trainer.tools.simulation.failure_traces.records import LineError
from everstep.trainer.tools.simulation.failures import DAY, Outage, Trace

_YEAR_2000 = 36526
"""The number that spreadsheets store for 1 January 2000."""


def decode_trace(data: bytes, name: str) -> str:
    """Return the text of the trace file `name`."""
    if data.startswith((b"PK\x03\x04", b"\xd0\xcf\x11\xe0", b"\x1f\x8b")):
        raise ValueError(f"{name} is a workbook or an archive. Save it as CSV, or unpack it.")
    # Names are only compared, so it is enough that those in another encoding stay distinct.
    return data.decode(json.detect_encoding(data), errors="backslashreplace")


def read_trace(text: str, name: str, nodes: int, days: float | None = None) -> Trace:
    """Parse a failure trace of `nodes` nodes from `text`, the contents of the file `name`.

    Without `days`, the trace ends with its last event. An outage without an end lasts until the
    trace ends. Raises ValueError with the line number of a malformed entry.
    """
    text = re.sub(r"(?m)^```.*", "", re.sub(r"\r\n?", "\n", text))
    try:
        records = from_json(text) if is_json(text) else from_csv(text.splitlines())
    except LineError as error:
        raise ValueError(f"{name}, {error}") from None
    records.sort(key=lambda record: record.start)
    if records and records[0].start > max(_YEAR_2000, days or 0):
        raise ValueError(
            f"{name}, line {records[0].line}: The first failure is on day {records[0].start:.0f}, "
            "which looks like a date stored as a number. Write dates like 2024-01-31 14:30, or "
            "give --trace-days if the trace really is that long."
        )
    last = max((each.end if each.end < inf else each.start for each in records), default=0.0)
    if not records or not (days := days or last):
        raise ValueError(f"{name} has no failures, or all its events are on day 0.")
    if not last <= days < inf:
        raise ValueError(
            f"{name} has events until day {last:g}, but --trace-days is {days:g}. Give a number "
            f"of at least {last:g}."
        )
    numbers = {node: n for n, node in enumerate(dict.fromkeys(record.node for record in records))}
    if nodes < len(numbers):
        raise ValueError(
            f"{name} has failures on {len(numbers)} nodes. Set --trace-nodes to the number of all "
            "observed nodes, including those that never failed (InfiniteHBD has 400)."
        )
    outages = (
        Outage(start * DAY, numbers[node], scope, (min(end, days) - start) * DAY)
        for _, node, start, end, scope in records
    )
    source = f"{name}: {len(records)} failures on {nodes} nodes in {days:.0f} days"
    return Trace(nodes, days * DAY, tuple(outages), source=source)
