"""The forecast of a failure as text for a terminal.

Replicas that look alike are shown once, so that a job of thousands of slots fits a screen; of many
moves the largest are listed, and the totals count all.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass

from rich.console import Console, ConsoleOptions, Group, RenderableType, RenderResult
from rich.measure import Measurement
from rich.padding import Padding
from rich.table import Table
from rich.text import Text

from everstep.elastic.planning.explain import slot_name
from everstep.elastic.planning.forecast import (
    Forecast,
    ReplicasAlike,
    imbalance,
    slot_bytes,
)
from everstep.elastic.planning.job_shape import ElementBytes
from everstep.elastic.planning.memory import sharding_problem
from everstep.elastic.planning.pace import slot_work
from everstep.health.formatting import counted
from everstep.ntp.layout.atoms import AtomSizes
from everstep.ntp.layout.geometry import ShardMap, SlotRef
from everstep.trainer.views.plan_formatting import (
    alike_title,
    amount,
    axis_name,
    failure_title,
    owned_ranges,
)

TABLES_SHOWN = 6
"""Kinds of replicas whose slots are listed; of the others only the title is shown."""

ANY_WIDTH = 10_000
"""Columns of a terminal in which every table would fit."""
PAIRS_SHOWN = 12
SHARES_SHOWN = 16

MODEL = (
    "Throughput is that of a model: a step takes as long as its slowest replica computes, with the"
    " time to fill and drain its pipeline. It leaves out communication, and takes all devices to be"
    " equally fast. Memory leaves out activations, of which a slot has more for each sample as it"
    " has more of the model."
)


def render(
    job: str, forecast: Forecast, element: ElementBytes, more: Iterable[tuple[str, str]] = ()
) -> Group:
    """The whole forecast, from top to bottom; `more` are further figures, by name."""
    return Group(
        Text(f"{job}: {failure_title(forecast)}", style="bold"),
        Text(f"{forecast.after.action}: {forecast.after.reason}"),
        *_replicas(forecast, element),
        Text(),
        *_moves(forecast, element),
        Text(),
        figure_table((*_figures(forecast, element), *more)),
        Text(),
        Text(MODEL, style="dim"),
    )


def _replicas(forecast: Forecast, element: ElementBytes) -> Iterator[RenderableType]:
    for number, alike in enumerate(forecast.alike):
        yield Text()
        yield Text(alike_title(alike, forecast.shape.global_batch_size), style="bold")
        if alike.shards is not None and number < TABLES_SHOWN:
            yield _slots(forecast, element, alike, alike.shards)
            yield Padding(Text(_balance(forecast.shape.sizes, alike, alike.shards)), (0, 1))


@dataclass(frozen=True, slots=True)
class _Slots:
    """A table with a row for each slot, or lines where it does not fit."""

    table: Table
    lines: Group

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        needed = Measurement.get(console, options.update_width(ANY_WIDTH), self.table).maximum
        yield self.table if needed <= options.max_width else self.lines


def _slots(
    forecast: Forecast, element: ElementBytes, alike: ReplicasAlike, shards: ShardMap
) -> RenderableType:
    """For each slot what it owns, first and last atom of each range, and what it moves."""
    sizes = forecast.shape.sizes
    whole = sum(each.of(axis.axis) * axis.atoms for each in sizes for axis in shards.axes)
    sent, received = forecast.sent(), forecast.received()
    held = slot_bytes(forecast.shape, forecast.after, element)
    table = Table()
    table.add_column("\nslot", justify="right")
    for axis in shards.axes:
        table.add_column(f"{axis_name(axis.axis)}\n({axis.atoms})")
    for heading in (
        "of the\nmodel" if forecast.after.experts is None else "of the\nrest",
        "\nmemory",
        "\nsends",
        "\nreceives",
    ):
        table.add_column(heading, justify="right")
    lines: list[RenderableType] = []
    for slot in range(shards.tp_base):
        refs = [SlotRef(replica, slot) for replica in alike.replicas]
        moved = _moved(sent, refs, element), _moved(received, refs, element)
        if slot not in alike.active:
            blank = [""] * (len(shards.axes) + 1)
            table.add_row(str(slot), Text("vacant", style="bold red"), *blank, *moved)
            lines.append(Text(f"slot {slot}: vacant{_moving(*moved)}"))
            continue
        work = [slot_work(shards, slot, each) for each in sizes]
        owned = [owned_ranges(axis.owned[slot]) for axis in shards.axes]
        share, memory = f"{sum(work) / whole:.1%}", amount(max(held[ref] for ref in refs))
        table.add_row(str(slot), *owned, share, memory, *moved)
        lines.append(Text(f"slot {slot}: {share} of the model, {memory}{_moving(*moved)}"))
        named = zip(shards.axes, owned, strict=True)
        names = ", ".join(f"{axis_name(axis.axis)} {ranges}" for axis, ranges in named)
        lines.append(Padding(Text(names), (0, 0, 0, 4)))
    return _Slots(table, Group(*lines))


def _moving(sends: str, receives: str) -> str:
    moved = (("sends", sends), ("receives", receives))
    return "".join(f"; {verb} {what}" for verb, what in moved if what != "-")


def _moved(totals: Mapping[SlotRef, int], refs: Sequence[SlotRef], element: ElementBytes) -> str:
    amounts = {totals.get(ref, 0) * element.moved for ref in refs}
    if amounts == {0}:
        return "-"
    return ("up to " if len(amounts) > 1 else "") + amount(max(amounts))


def _balance(sizes: Sequence[AtomSizes], alike: ReplicasAlike, shards: ShardMap) -> str:
    """Most loaded slot over the mean, of each axis and of all work of the worst stage."""
    parts = [
        f"{axis_name(axis.axis)} "
        f"{imbalance([sum(map(len, axis.owned[slot])) for slot in alike.active]):.3f}"
        for axis in shards.axes
    ]
    work = max(imbalance([slot_work(shards, slot, s) for slot in alike.active]) for s in sizes)
    return f"most loaded slot over the mean: {', '.join(parts)}; all work {work:.3f}"


def _moves(forecast: Forecast, element: ElementBytes) -> Iterator[RenderableType]:
    transfers = forecast.transfers
    if not transfers:
        yield Text("nothing moves")
        return
    table = Table(title="what moves", title_justify="left")
    for heading in ("from", "to"):
        table.add_column(heading)
    for heading in ("parameters", "optimizer state", "bytes"):
        table.add_column(heading, justify="right")
    for each in transfers[:PAIRS_SHOWN]:
        table.add_row(
            slot_name(each.source),
            slot_name(each.target),
            amount(each.elements * element.parameter),
            amount(each.elements * element.optimizer),
            amount(each.elements * element.moved),
        )
    yield table
    if hidden := transfers[PAIRS_SHOWN:]:
        most = amount(hidden[0].elements * element.moved)
        total = amount(sum(each.elements for each in hidden) * element.moved)
        yield Text(f"and {counted(len(hidden), 'more pair')} of at most {most}, {total} in all")


def figure_table(figures: Iterable[tuple[str, str]]) -> Table:
    """Figures beside their names."""
    table = Table.grid(padding=(0, 2))
    for name, value in figures:
        table.add_row(Text(name, style="dim"), value)
    return table


def _figures(forecast: Forecast, element: ElementBytes) -> Iterator[tuple[str, str]]:
    moved = amount(forecast.moved * element.moved)
    if forecast.least:
        ratio = forecast.moved / forecast.least
        least = amount(forecast.least * element.moved)
        yield "bytes moved", f"{moved}, {ratio:.2f} x the lower bound of {least}"
    else:
        yield "bytes moved", moved
    for name, totals in (("sender", forecast.sent()), ("receiver", forecast.received())):
        if totals:
            busiest = max(totals, key=totals.__getitem__)
            bytes_ = amount(totals[busiest] * element.moved)
            others = f", of {len(totals)} {name}s" if len(totals) > 1 else ""
            yield f"busiest {name}", f"{slot_name(busiest)}, {bytes_}{others}"
    whole, reduced = map(amount, forecast.memory(element))
    yield "memory of the fullest slot", f"{whole} at full strength, {reduced} after"
    if problem := sharding_problem(forecast.shape):
        yield "WARNING", problem
    before, after, most = (f"{samples:.4g}" for samples in forecast.activations)
    yield (
        "samples with activations",
        f"{before} at full strength, {after} after, {most} at most whatever fails",
    )
    split = forecast.after.batch_split
    few = len(split) <= SHARES_SHOWN
    yield "batch split", " + ".join(map(str, split)) if few else f"{min(split)} to {max(split)}"
    throughput = forecast.throughput
    yield "throughput", f"{throughput.planned:.1%} of full strength"
    if forecast.gathered is not forecast.after:
        yield "  once the damage is gathered", f"{forecast.gathered.throughput:.1%}"
    yield "  with an equal split", f"{throughput.equal_split:.1%}"
    left = "" if throughput.without_reduced else " (none is whole)"
    yield "  without the reduced replicas", f"{throughput.without_reduced:.1%}{left}"
    for other in forecast.after.alternatives:
        yield f"  {other.action} instead", f"{other.throughput:.1%}: {other.why_not}"
