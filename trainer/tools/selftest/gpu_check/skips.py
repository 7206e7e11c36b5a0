"""The summary of what was skipped, so that nobody takes a skipped check for a passed one."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from rich.console import Console
from rich.text import Text

from everstep.trainer.tools.selftest.gpu_check.session import Row


@dataclass(frozen=True, slots=True)
class Skip:
    """A check that did not run. If it was skipped only `in_part`, its other rows have results."""

    check: str
    in_part: bool
    reason: str
    remedy: str


def find(rows: Sequence[tuple[str, Row]]) -> list[Skip]:
    """Return what was skipped among the rows of the named checks."""
    have_results = {name for name, row in rows if not row.remedy}
    skips = []
    for name, row in rows:
        if row.remedy:
            reason = f"{row.what}: {row.figure}" if row.figure else row.what
            skips.append(Skip(name, name in have_results, reason, row.remedy))
    return skips


def count(skips: Sequence[Skip], checks: int) -> str:
    """Return a sentence that says how many of so many checks were skipped."""
    if not skips:
        return "Nothing was skipped."
    whole = {skip.check for skip in skips if not skip.in_part}
    partial = {skip.check for skip in skips if skip.in_part}
    more = f", and parts of {len(partial)}" if partial else ""
    return f"SKIPPED: {len(whole)} of {checks} checks{more}."


def show(skips: Sequence[Skip]) -> None:
    """Print each skip with its reason. Those that share a remedy are listed together."""
    if not skips:
        return
    console = Console(markup=False, highlight=False, soft_wrap=True)
    console.print()
    console.rule(Text("SKIPPED, AND SO NOT CHECKED", "bold yellow"), characters="=", style="yellow")
    for remedy in dict.fromkeys(skip.remedy for skip in skips):
        for skip in skips:
            if skip.remedy == remedy:
                name = f"{skip.check} (in part)" if skip.in_part else skip.check
                console.print(Text.assemble((name, "bold yellow"), f": {skip.reason}"))
        console.print(f"    Remedy: {remedy}\n")
