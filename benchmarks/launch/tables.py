"""Prints the starts of several launchers side by side."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from statistics import median

from rich.console import Console

from benchmarks.launch.jobs import Start
from benchmarks.launch.launchers import EVERSTEP, Launcher
from benchmarks.lib.samples import results_table, spread

MEASURES = {
    "with_cores": "with a core for every process",
    "wall": "by the wall clock",
    "cpu": "CPU time of a node",
}
"""The words for the fields of `timeline.Seconds`."""

Starts = Mapping[Launcher, Sequence[Start]]


def describe(start: Start) -> str:
    """Return the figures of one start, for a line of progress."""
    with_cores, wall, cpu = start.seconds
    read = "" if start.bytes_read is None else f", {start.bytes_read / 1e6:.1f} MB read"
    return f"{with_cores:.1f} s with cores, wall {wall:.1f} s, CPU {cpu:.1f} s{read}"


def print_table(title: str, found: Starts) -> None:
    """Print each launcher's seconds, and everstep's ratio to each of the others."""
    others = [launcher for launcher in found if launcher != EVERSTEP]
    launchers = [*others, EVERSTEP]
    names = [*(it.name for it in launchers), *(f"ratio to {it.name}" for it in others)]
    runs = len(found[EVERSTEP])
    table = results_table(f"{title}, median (min .. max) of {runs}" if runs > 1 else title, *names)

    def compare(row: str, values: Sequence[Sequence[float]]) -> None:
        *theirs, ours = map(median, values)
        table.add_row(row, *map(spread, values), *(f"{ours / each:.2f}" for each in theirs))

    for field, words in MEASURES.items():
        compare(words, [[getattr(start.seconds, field) for start in found[it]] for it in launchers])
    if found[EVERSTEP][0].bytes_read is not None:
        megabytes = [[(start.bytes_read or 0) / 1e6 for start in found[it]] for it in launchers]
        compare("MB read from storage", megabytes)
    table.add_section()
    for phase in found[EVERSTEP][0].phases:
        table.add_row(phase, *(_phase(phase, found[it]) for it in launchers))
    table.caption = "Phases are medians, with a core for every process / by the wall clock."
    Console(width=130).print(table)


def _phase(name: str, starts: Sequence[Start]) -> str:
    if name not in starts[0].phases:
        return ""
    times = [start.phases[name] for start in starts]
    return f"{median(it.with_cores for it in times):.1f} / {median(it.wall for it in times):.1f}"
