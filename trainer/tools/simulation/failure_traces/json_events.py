"""Parses a failure trace in InfiniteHBD's JSON format."""

from __future__ import annotations

import json
import re
from collections import defaultdict
from collections.abc import Iterator
from math import inf
from typing import Any

from everstep.trainer.tools.simulation.failure_traces.records import (
    LineError,
    Record,
    keyword,
    node_name,
)
from everstep.trainer.tools.simulation.failure_traces.times import to_days
from everstep.trainer.tools.simulation.failures import Scope

_COMMENT = r"(?://|#).*|/\*[\s\S]*?\*/"
_GAP = re.compile(r"[\s,]*")


def is_json(text: str) -> bool:
    """Tell JSON from CSV, whose title may start with a bracket too, as in `[Draft] Outages`."""
    return bool(re.match(r"\s*(\{|\[(?!\w.*\]))", _without(_COMMENT, text)))


def from_json(text: str) -> list[Record]:
    """Return the outages. A fault of class GPU disables one GPU, and any other its node."""
    events: list[tuple[int, str, str, str, Scope]] = []
    for line, event in _decode(_without(r",(?=\s*[\]}])", _without(_COMMENT, text))):
        try:
            node, time, kind = (str(event[key]) for key in ("nodeid", "eventtime", "eventtype"))
            scope = Scope.GPU if keyword(str(event["faulttype"]["class"])) == "gpu" else Scope.NODE
        except (KeyError, TypeError):
            raise LineError(
                line,
                "An event needs node_id, event_time, event_type, and fault_type with a Class. "
                "A JSON trace must be an array of such events, or have one on each line.",
            ) from None
        events.append((line, node_name(node), time, kind, scope))

    days = to_days([(line, time) for line, _, time, _, _ in events])
    events.sort(key=lambda each: (days[each[2]], keyword(each[3]) == "faultend"))
    records: list[Record] = []
    started: defaultdict[tuple[str, Scope], list[Record]] = defaultdict(list)
    for line, node, time, kind, scope in events:
        if keyword(kind) == "faultstart":
            started[node, scope].append(Record(line, node, days[time], inf, scope))
        elif keyword(kind) != "faultend":
            raise LineError(line, f"The event_type {kind!r} must be fault_start or fault_end.")
        elif started[node, scope]:
            records.append(started[node, scope].pop(0)._replace(end=days[time]))
        else:
            raise LineError(
                line, f"The fault_end of {node!r} at {time} follows no fault_start of its Class."
            )
    return records + [record for unfinished in started.values() for record in unfinished]


def _decode(text: str) -> Iterator[tuple[int, Any]]:
    """Decode the events one by one, to yield each with its line number."""
    decoder = json.JSONDecoder(object_hook=lambda each: {keyword(k): v for k, v in each.items()})
    at = 0
    line = 1
    counted = 0
    in_array = False
    while (gap := _GAP.match(text, at)) and ((at := gap.end()) < len(text) or in_array):
        if text.startswith("]" if in_array else "[", at):
            at = at + 1
            in_array = not in_array
            # A second array continues the trace, but a note below the last one is ignored.
            if not in_array and not re.match(r"[\s,\[]*\{", text[at:]):
                return
            continue
        line = line + text.count("\n", counted, at)
        counted = at
        try:
            event, at = decoder.raw_decode(text, at)
        except json.JSONDecodeError as error:
            raise LineError(error.lineno, f"This is not JSON: {error.msg}.") from None
        except RecursionError:
            raise LineError(line, "The JSON is nested too deeply. Give a list of events.") from None
        yield line, event


def _without(pattern: str, text: str) -> str:
    """Remove `pattern` outside of strings, and keep the line numbers."""
    return re.sub(
        rf'("(?:[^"\\\n]|\\.)*")|{pattern}', lambda hit: hit[1] or "\n" * hit[0].count("\n"), text
    )
