"""The report of ``everstep chaos``, as text for a terminal."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

import yaml
from rich.table import Table


def table(report: dict[str, Any]) -> Table:
    """A report for a terminal."""
    heads = ("struck", "found", "miss", "wrong", "false", "detect", "recover", "lost", "redo")
    legend = "wrong: device blamed; false: alarms; seconds: median/worst; lost, redo: steps"
    shown = Table("", *heads, box=None, padding=(0, 1, 0, 0), caption=legend)
    for name, row in (report["kinds"] | {"all": report["all"]}).items():
        cells = ("{:.1f}/{:.1f}".format(*c) if isinstance(c, list) else c for c in row.values())
        shown.add_row(name, *("" if each is None else str(each) for each in cells))
    return shown


def notes(report: dict[str, Any], overrides: Sequence[str]) -> Iterator[str]:
    """The rest of a report, line by line."""
    yield from (f"{name}: {why}" for name, why in report["left_out"].items())
    yield from (f"LEFT OVER: {command}" for command in report["left_over"])
    if report["ended"]:
        yield f"it ended early: {report['ended']}"
    yield f"# To repeat it: everstep run CONFIG --faults FILE --set {' --set '.join(overrides)}"
    for entry in report["faults"]:
        yield "- " + yaml.safe_dump(entry, default_flow_style=True, width=1000).strip()
