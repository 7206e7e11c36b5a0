"""The text of `everstep status` for several runs.

It is plain, and no line is folded or cut, so that it can be mailed and searched for a host or UUID.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Container, Iterator, Sequence

from everstep.elastic.run_files.attention import Urgency
from everstep.elastic.run_files.incident import time_of_day
from everstep.elastic.run_files.job_stats import Condition
from everstep.elastic.run_files.status import RUNNING
from everstep.elastic.run_files.transitions import Cause
from everstep.health.formatting import counted, printable, with_period
from everstep.trainer.views.run_table import Charge, HostRow, RunRow, RunTable, total


def table_text(table: RunTable, *, verbose: bool = False) -> str:
    """Return the runs, what they need, and the hosts. `verbose` lists every incident."""
    parts = (_runs(table), _notes(table), _hosts(table.hosts, verbose), _rest(table, verbose))
    return "\n\n".join(filter(None, ("\n".join(map(printable, part)) for part in parts)))


def _runs(table: RunTable) -> Iterator[str]:
    since = "each run's start" if table.since is None else time_of_day(table.since)
    yield f"GPU-hours lost from {since} to {time_of_day(table.until)}"
    head = ("run", "action", "state", "iteration", "incidents", "failures", "queue", "own changes")
    rows = [head, *map(_run_cells, table.runs)]
    losses = [row.lost_gpu_hours for row in table.runs if row.lost_gpu_hours]
    if len(losses) > 1:
        incidents = sum(row.incidents or 0 for row in table.runs)
        sums = (_hours(sum(lost[cause] for lost in losses)) for cause in Cause)
        rows.append(("total", "", "", "", f"{incidents:,}", *sums))
    yield from _aligned(rows, right=range(3, len(head)))


def _run_cells(row: RunRow) -> Sequence[str]:
    if row.attention is None or row.lost_gpu_hours is None:
        return row.name, "unknown", "unreadable", *"?????"
    progress = "?" if row.iteration is None else str(row.iteration)
    if row.iteration is not None and row.iterations:
        progress += f"/{row.iterations} ({100 * row.iteration // row.iterations}%)"
    state = (row.condition or "").replace("_", " ")
    if row.condition == Condition.STEPPING and row.iteration is None:
        state = RUNNING
    hours = (_hours(row.lost_gpu_hours[cause]) for cause in Cause)
    return row.name, row.attention.urgency, state, progress, f"{row.incidents:,}", *hours


def _notes(table: RunTable) -> Iterator[str]:
    for row in table.runs:
        if row.attention is None:
            yield with_period(f"{row.name} cannot be read: {row.error}")
        elif row.attention.urgency is not Urgency.NONE:
            yield f"{row.name}: {row.attention}"
    if table.skipped:
        yield f"Left out, because only a run directory has a history: {', '.join(table.skipped)}"


def _hosts(hosts: Sequence[HostRow], verbose: bool) -> Iterator[str]:
    if not hosts:
        yield "No host had an incident."
        return
    yield "Hosts, the costliest first"
    for host in hosts:
        runs = ", ".join(dict.fromkeys(charge.run for charge in host.incidents))
        yield f"{host.host}: {_sum(host.incidents)}, in {runs}"
        by_part = defaultdict[str, list[Charge]](list)
        for charge in host.incidents:
            by_part[_part(charge)].append(charge)
        for part, charges in sorted(by_part.items(), key=lambda item: -total(item[1])):
            if verbose:
                yield f"  {part}: {_sum(charges)}"
                yield from (f"    {_incident(charge)}" for charge in charges)
            else:
                last = charges[-1]
                yield f"  {part}: {_sum(charges)}, last at {time_of_day(last.at)}: {last.cause}"


def _rest(table: RunTable, verbose: bool) -> Iterator[str]:
    kinds = {"With no host to blame": table.without_host, "Injected faults": table.injected}
    for title, charges in kinds.items():
        if charges:
            yield f"{title}: {_sum(charges)} ({', '.join(sorted({it.kind for it in charges}))})"
            yield from (f"  {_incident(charge)}" for charge in charges if verbose)


def _part(charge: Charge) -> str:
    """Name what has failed in the administrators' terms, who do not know the run's node numbers."""
    _, _, number = (charge.device or "").partition("/")
    return charge.uuid or (f"GPU {number} of the job" if number else "whole node")


def _incident(charge: Charge) -> str:
    cost = f"{_hours(charge.gpu_hours)} GPU-hours"
    return f"{time_of_day(charge.at)}, {charge.run}, {cost}: {charge.cause}"


def _sum(charges: Sequence[Charge]) -> str:
    return f"{counted(len(charges), 'incident')}, {_hours(total(charges))} GPU-hours"


def _hours(hours: float) -> str:
    if 0 < hours < 1:
        return f"{max(hours, 0.001):.3f}" if hours < 0.1 else f"{hours:.2f}"
    return f"{hours:,.1f}" if hours else "0"


def _aligned(rows: Sequence[Sequence[str]], right: Container[int]) -> Iterator[str]:
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    for row in rows:
        yield "  ".join(
            cell.rjust(width) if column in right else cell.ljust(width)
            for column, (cell, width) in enumerate(zip(row, widths, strict=True))
        )
