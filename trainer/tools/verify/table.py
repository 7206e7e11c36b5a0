"""The table that ``everstep verify`` prints."""

from __future__ import annotations

from math import ceil
from typing import Final

from rich.console import Group
from rich.table import Column, Table
from rich.text import Text

from everstep.elastic.protocol.recovery_checks import CheckOutcome
from everstep.trainer.tools.verify.report import Report, Result, Row, Trial

TITLES: Final = {
    Trial.TORCHRUN: "torchrun again",
    Trial.NO_FAILURE: "everstep",
    Trial.KILL: "kill, new processes",
    Trial.IN_PLACE: "kill, in place",
    Trial.FEWER_REPLICAS: "fewer replicas",
    Trial.REDUCED_TP: "reduced TP",
}


def render(report: Report) -> Group:
    """Return the table, the level of protection and the verdict."""
    compared = Column("compared with torchrun", overflow="fold")
    figures = (Column(title, no_wrap=True) for title in ("step", "memory", "recovery"))
    table = Table("run", compared, *figures, show_lines=True)
    stock = report.rows[0]
    for row in report.rows:
        step = memory = ""
        if row.step_seconds:
            step = f"{row.step_seconds:.3g} s"
            if stock.step_seconds and row is not stock:
                step += f"\n{row.step_seconds / stock.step_seconds:.2f}x"
        if row.peak_memory_bytes:
            memory = f"{ceil(row.peak_memory_bytes / 2**20):,} MiB"
            if stock.peak_memory_bytes and row is not stock:
                memory += f"\n{row.peak_memory_bytes / stock.peak_memory_bytes:.2f}x"
        table.add_row(TITLES[row.trial], _finding(row), step, memory, _recovery(row))
    return Group(table, Text(str(report.protection)), Text(_verdict(report), "bold"))


def _finding(row: Row) -> Text:
    own_check = row.recovery_checked
    if row.result is Result.DIFFERS and own_check in (CheckOutcome.VERIFIED, CheckOutcome.CLOSE):
        own_check = "missed this"
    lines = [
        row.first_difference and f"First difference: {row.first_difference}",
        row.details.partition("\n")[0],
        own_check and f"Recovery's own check: {own_check.replace('_', ' ')}",
    ]
    result = row.result.replace("_", " "), "bold" if row.result.is_safe else "bold red"
    return Text.assemble(result, *(f"\n{line}" for line in lines if line))


def _recovery(row: Row) -> str:
    if not (phases := row.recovery_seconds):
        return ""
    listed = phases | {"total": sum(phases.values())}
    return "\n".join(f"{phase:7} {seconds:5.1f} s" for phase, seconds in listed.items())


def _verdict(report: Report) -> str:
    if wrong := [TITLES[row.trial] for row in report.rows if not row.result.is_safe]:
        return f"NOT SAFE: {', '.join(wrong)}. The logs are in {report.run_dir}."
    if blind := [TITLES[row.trial] for row in report.rows[1:] if row.result is Result.NOT_VERIFIED]:
        return f"Nothing was found to be wrong, but these are not verified: {', '.join(blind)}."
    return "Safe: every run trained as under torchrun."
