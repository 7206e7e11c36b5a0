"""The text output of `everstep plan` on everstep's loop: the forecast for a failure.

Identical replicas are shown once, so that a job with thousands of GPUs fits on a screen. Only the
largest transfers are listed, but the totals include all of them.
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
from everstep.elastic.planning.job_shape import ElementBytes
from everstep.elastic.planning.pace import slot_work
from everstep.health.formatting import counted
from everstep.ntp.layout.atoms import AtomSizes
from everstep.ntp.layout.geometry import ShardMap, SlotRef
from everstep.trainer.own_loop.planning.forecast import (
    Forecast,
    ReplicasAlike,
    imbalance,
    slot_bytes,
)
from everstep.trainer.own_loop.planning.memory import sharding_problem
from everstep.trainer.own_loop.views.formatting import (
    alike_title,
    axis_name,
    failure_title,
    owned_ranges,
)
from everstep.trainer.views.plan_formatting import amount
from everstep.trainer.views.row_table import row_table

TABLES_SHOWN = 6
"""The most groups of identical replicas for which a table of TP ranks is printed. The others get
only a title."""

ANY_WIDTH = 10_000
"""A terminal width at which every table fits."""
PAIRS_SHOWN = 12
SHARES_SHOWN = 16

MODEL = (
    "Throughput is an estimate: a step takes as long as its slowest replica computes, including"
    " the pipeline bubble. The estimate ignores communication and assumes equally fast GPUs."
    " Memory excludes activations, which grow with a slot's (TP rank's) part of the model."
)


def render(
    job: str, forecast: Forecast, element: ElementBytes, more: Iterable[tuple[str, str]] = ()
) -> Group:
    """Return the output of `everstep plan`. `more` has extra (label, value) summary rows."""
    return Group(
        Text(f"{job}: {failure_title(forecast)}", style="bold"),
        Text(f"{forecast.after.action}: {forecast.after.reason}"),
        *_replicas(forecast, element),
        Text(),
        *_moves(forecast, element),
        Text(),
        row_table((*_rows(forecast, element), *more)),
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
    """The TP ranks of a replica as a table, or as lines if the table is wider than the terminal."""

    table: Table
    lines: Group

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        needed = Measurement.get(console, options.update_width(ANY_WIDTH), self.table).maximum
        yield self.table if needed <= options.max_width else self.lines


def _slots(
    forecast: Forecast, element: ElementBytes, alike: ReplicasAlike, shards: ShardMap
) -> RenderableType:
    """List the shard ranges, the memory and the transferred bytes of each TP rank of a replica."""
    sizes = forecast.shape.sizes
    whole = sum(stage.of(axis.axis) * axis.atoms for stage in sizes for axis in shards.axes)
    sent, received = forecast.sent(), forecast.received()
    held = slot_bytes(forecast.shape, forecast.after, element)
    table = Table()
    table.add_column("\nslot", justify="right")
    for axis in shards.axes:
        table.add_column(f"{axis_name(axis.axis)}\n({axis.atoms})")
    for heading in (
        "part of\nmodel" if forecast.after.experts is None else "part of\nnon-expert",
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
        work = [slot_work(shards, slot, stage) for stage in sizes]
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
    """Describe the load imbalance between a replica's TP ranks.

    The text covers each sharded dimension, and the total work of the worst pipeline stage.
    """
    parts = [
        f"{axis_name(axis.axis)} "
        f"{imbalance([sum(map(len, axis.owned[slot])) for slot in alike.active]):.3f}"
        for axis in shards.axes
    ]
    work = max(imbalance([slot_work(shards, slot, s) for slot in alike.active]) for s in sizes)
    return f"load imbalance (max / mean): {', '.join(parts)}, total {work:.3f}"


def _moves(forecast: Forecast, element: ElementBytes) -> Iterator[RenderableType]:
    transfers = forecast.transfers
    if not transfers:
        yield Text("No shards are transferred.")
        return
    table = Table(title="transfers", title_justify="left")
    for heading in ("from", "to"):
        table.add_column(heading)
    for heading in ("parameters", "optimizer state", "total"):
        table.add_column(heading, justify="right")
    for transfer in transfers[:PAIRS_SHOWN]:
        table.add_row(
            slot_name(transfer.source),
            slot_name(transfer.target),
            amount(transfer.elements * element.parameter),
            amount(transfer.elements * element.optimizer),
            amount(transfer.elements * element.moved),
        )
    yield table
    if hidden := transfers[PAIRS_SHOWN:]:
        most = amount(hidden[0].elements * element.moved)
        total = amount(sum(transfer.elements for transfer in hidden) * element.moved)
        yield Text(f"and {counted(len(hidden), 'more pair')} of at most {most}, {total} in total")


def _rows(forecast: Forecast, element: ElementBytes) -> Iterator[tuple[str, str]]:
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
            others = f" ({len(totals)} {name}s in total)" if len(totals) > 1 else ""
            yield f"busiest {name}", f"{slot_name(busiest)}, {bytes_}{others}"
    full, reduced = map(amount, forecast.memory(element))
    yield "peak memory per GPU", f"{full} with all GPUs, {reduced} after the failure"
    if problem := sharding_problem(forecast.shape):
        yield "WARNING", problem
    before, after, most = (f"{samples:.4g}" for samples in forecast.activations)
    yield (
        "samples in flight",
        f"{before} with all GPUs, {after} after the failure, at most {most} after any failure",
    )
    split = forecast.after.batch_split
    few = len(split) <= SHARES_SHOWN
    yield "batch split", " + ".join(map(str, split)) if few else f"{min(split)} to {max(split)}"
    throughput = forecast.throughput
    yield "throughput", f"{throughput.planned:.1%} of full speed"
    if forecast.consolidated != forecast.after:
        yield "  after consolidating failures", f"{forecast.consolidated.throughput:.1%}"
    yield "  with an equal batch split", f"{throughput.equal_split:.1%}"
    left = "" if throughput.without_reduced else " (no full replica is left)"
    yield "  with only the full replicas", f"{throughput.without_reduced:.1%}{left}"
    for other in forecast.after.alternatives:
        yield f"  {other.action} instead", f"{other.throughput:.1%}: {other.why_not}"
