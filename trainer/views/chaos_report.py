"""The report of ``everstep chaos``, as text for a terminal."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

import yaml
from rich.table import Table


def table(report: dict[str, Any]) -> Table:
    """Return the results of `everstep chaos` as a table with one row for each kind of fault."""
    heads = ("fired", "found", "miss", "wrong", "false", "detect", "recover", "lost", "redo")
    legend = (
        "wrong: wrong device blamed; false: false alarms; detect, recover: median/worst seconds; "
        "lost, redo: steps"
    )
    shown = Table("", *heads, box=None, padding=(0, 1, 0, 0), caption=legend)
    for name, row in (report["kinds"] | {"all": report["all"]}).items():
        cells = ("{:.1f}/{:.1f}".format(*c) if isinstance(c, list) else c for c in row.values())
        shown.add_row(name, *("" if cell is None else str(cell) for cell in cells))
    return shown


def notes(report: dict[str, Any], overrides: Sequence[str]) -> Iterator[str]:
    """Yield the notes that `everstep chaos` prints below its table of results.

    They list the kinds of faults that were skipped, any problems, and the injected faults.
    """
    yield from (f"{name}: {why}" for name, why in report["left_out"].items())
    yield from (f"A process was left running: {command}" for command in report["left_over"])
    if report["ended"]:
        yield f"The campaign ended early, because {report['ended'].removesuffix('.')}."
    yield (
        "# To repeat these faults, save the lines below as FILE, and start the job with: "
        f"--faults FILE --set {' --set '.join(overrides)}"
    )
    for entry in report["faults"]:
        yield "- " + yaml.safe_dump(entry, default_flow_style=True, width=1000).strip()
