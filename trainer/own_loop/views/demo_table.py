"""The table that ``everstep demo`` prints at its end."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from rich.table import Column, Table

from everstep.trainer.views.compare import Comparison


def recovery_table(summary: Mapping[str, Any], comparison: Comparison) -> Table:
    """Return a table that compares two runs of the same job, one with failures and one without."""
    table = Table(
        "",
        Column("value", justify="right"),
        title="Compared with the run without failures",
        title_justify="left",
    )
    for failure in summary["failures"]:
        seconds = failure["recover_seconds"]
        table.add_row(
            f"{failure['device']} {failure['kind']} in step {failure['at_step']}: "
            f"{failure['action']}, fault to next committed step",
            f"{seconds:.2f} s" if seconds is not None else "-",
        )
    table.add_row("steps committed", str(summary["committed_steps"]))
    table.add_row("committed steps lost", str(summary["lost_steps"]))
    table.add_row("steps redone", str(summary["redone_steps"]))
    table.add_row("largest loss difference", f"{comparison.max_loss_difference:.1e}")
    same = comparison.first_sample_step is None
    table.add_row("same samples in every step", "yes" if same else "no")
    equal = summary["replicas_bitwise_equal"]
    words = {True: "yes", False: "no", None: "not computed"}
    table.add_row("replicas bitwise equal after every step", words[equal])
    return table
