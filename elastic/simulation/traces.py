"""The parser of failure traces, in InfiniteHBD's JSON format or as CSV. Pure."""

from __future__ import annotations

import csv
import json
import re
from collections import defaultdict
from collections.abc import Iterator
from math import inf

from everstep.elastic.simulation.failures import DAY, Outage, Scope, Trace

Record = tuple[str, float, float, Scope]
"""A node's name, the days on which its outage starts and ends, and the outage's scope."""


def read_trace(text: str, name: str, nodes: int, days: float | None = None) -> Trace:
    """Parse a failure trace of `nodes` nodes from `text`, the contents of the file `name`.

    Without `days`, the trace ends with its last event. An outage without an end lasts until the
    trace ends. Raises ValueError with the line number of a malformed entry.
    """
    is_json = text.lstrip().startswith(("[", "{"))
    records = sorted(
        (_from_json if is_json else _from_csv)(text, name), key=lambda record: record[1]
    )
    last = max((end if end < inf else start for _, start, end, _ in records), default=0.0)
    if not records or not (days := days or last):
        raise ValueError(f"{name} has no failures, or all its events are on day 0.")
    if not last <= days < inf:
        raise ValueError(
            f"{name} has events until day {last:g}, but --trace-days is {days:g}. Give a number "
            f"of at least {last:g}."
        )
    numbers = {node: n for n, node in enumerate(dict.fromkeys(record[0] for record in records))}
    if nodes < len(numbers):
        raise ValueError(
            f"{name} has failures on {len(numbers)} nodes. Set --trace-nodes to the number of all "
            "observed nodes, including those that never failed (InfiniteHBD has 400)."
        )
    outages = (
        Outage(start * DAY, numbers[node], scope, (min(end, days) - start) * DAY)
        for node, start, end, scope in records
    )
    source = f"{name}: {len(records)} failures on {nodes} nodes in {days:.0f} days"
    return Trace(nodes, days * DAY, tuple(outages), source=source)


def _from_csv(text: str, name: str) -> Iterator[Record]:
    rows = csv.DictReader(text.splitlines(), restval="", skipinitialspace=True)
    try:
        rows.fieldnames = [column.strip().lower() for column in rows.fieldnames or ()]
        if not {"node", "start_day", "end_day"} <= set(rows.fieldnames):
            raise ValueError("The header must be node,start_day,end_day and optionally scope.")
        for row in rows:
            start = _day(row["start_day"], 0.0)
            end = _day(row["end_day"], start) if row["end_day"] else inf
            if (scope := row.get("scope") or Scope.NODE) not in list(Scope):
                raise ValueError(f"The scope {scope!r} is not one of {', '.join(Scope)}.")
            yield row["node"], start, end, Scope(scope)
    except (ValueError, csv.Error) as error:
        raise ValueError(f"{name}, line {max(1, rows.line_num)}: {error}") from None


def _from_json(text: str, name: str) -> Iterator[Record]:
    """Parse a JSON failure trace. A fault of class GPU disables one GPU, and any other its node."""
    started: defaultdict[tuple[str, Scope], list[float]] = defaultdict(list)
    decoder, separator, at, day = json.JSONDecoder(), re.compile(r"[\s,]*"), text.find("[") + 1, 0.0
    try:
        if not text.lstrip().startswith("["):
            raise ValueError("A JSON trace must be an array of events.")
        # Events are decoded one by one, so that an error can name its line.
        while (gap := separator.match(text, at)) and not text.startswith("]", at := gap.end()):
            event, following = decoder.raw_decode(text, at)
            node, day = str(event["node_id"]), _day(event["event_time"], day)
            scope = Scope.GPU if event["fault_type"]["Class"] == "GPU" else Scope.NODE
            if event["event_type"] == "fault_start":
                started[node, scope].append(day)
            elif event["event_type"] == "fault_end" and started[node, scope]:
                yield node, started[node, scope].pop(0), day, scope
            else:
                raise ValueError("event_type must be fault_start, or fault_end after such a start.")
            at = following
    except json.JSONDecodeError as error:
        raise ValueError(f"{name}, line {error.lineno}: This is not JSON: {error.msg}.") from None
    except (ValueError, KeyError, TypeError) as error:
        needs = "An event needs node_id, event_time, event_type, and fault_type with a Class."
        line, why = text.count("\n", 0, at) + 1, error if isinstance(error, ValueError) else needs
        raise ValueError(f"{name}, line {line}: {why}") from None
    yield from ((node, day, inf, scope) for (node, scope), days in started.items() for day in days)


def _day(value: str | float, earliest: float) -> float:
    try:
        if earliest <= float(value) < inf:
            return float(value)
    except ValueError:
        pass
    raise ValueError(f"The time {value!r} must be a number of days, and at least {earliest:g}.")
