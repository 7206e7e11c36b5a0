"""The table that `everstep demo` prints at its end."""

from __future__ import annotations

from collections.abc import Iterable

from rich import box
from rich.table import Table

from everstep.trainer.tools.selftest.demo.comparison import Stretch


def table(stretches: Iterable[Stretch]) -> Table:
    """Return a row for each stretch, with its last loss and a verdict on all its losses."""
    headings = "after", "iterations", "TP", "last loss\ntorchrun", "last loss\neverstep"
    result = Table(
        *headings, "all losses", box=box.SIMPLE_HEAD, show_edge=False, padding=(0, 1, 0, 0)
    )
    for each in stretches:
        result.add_row(
            each.event,
            f"{each.iterations[0]}-{each.iterations[-1]}",
            "+".join(map(str, each.degrees)),
            f"{each.torchrun[-1]:.7f}",
            f"{each.everstep[-1]:.7f}",
            _verdict(each),
        )
    return result


def _verdict(stretch: Stretch) -> str:
    if not stretch.matches:
        return f"[bold red]DIFFER by {stretch.difference:.1e}"
    if stretch.difference:
        return f"[green]equal within {stretch.difference:.1e}"
    return "[green]equal bit for bit"
