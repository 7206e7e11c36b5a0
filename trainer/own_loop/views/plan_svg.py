"""The drawing of `everstep plan --svg`, which is readable on light and dark backgrounds.

Each group of identical replicas has a box, called a card. A card has a column for each TP slot,
with one bar per sharded dimension. A bar's height is the slot's shard size, and a dashed line marks
the size with all GPUs. Colors show which slot owned each part of a shard before any failure (in its
base shard). Arrows show transfers. If there would be too many arrows, only the amounts next to the
slots are shown.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from textwrap import wrap

from everstep.elastic.planning.job_shape import ElementBytes
from everstep.health.formatting import counted
from everstep.ntp.layout.geometry import ShardMap, SlotRef
from everstep.ntp.layout.ranges import cut
from everstep.trainer.own_loop.planning.forecast import Forecast, ReplicasAlike, stage_moves
from everstep.trainer.own_loop.views.formatting import (
    alike_title,
    axis_name,
    failure_title,
    owned_ranges,
)
from everstep.trainer.views.plan_formatting import amount
from everstep.trainer.views.svg import base_shard_color, document, rect, text

CARDS_SHOWN = 12
ARROWS_SHOWN = 60
LEGEND_SHOWN = 16

MARGIN = 28.0
HEADER = 128.0
BARS = 104.0
"""Height of the tallest bar."""
CARD = BARS + 96.0


@dataclass(frozen=True, slots=True)
class _Sheet:
    """The geometry of the drawing, in pixels. `scale` is the bar height of a shard at full TP."""

    slots: int
    cards: int
    gap: float
    scale: float

    @property
    def column(self) -> float:
        return max(46.0, min(180.0, 1060.0 / self.slots))

    @property
    def bars(self) -> float:
        """The total width of the bars that show one TP rank's shard sizes."""
        return min(0.72 * self.column, 100.0)

    @property
    def wide(self) -> bool:
        """Whether a TP rank's column is wide enough for labels with words."""
        return self.column >= 100

    @property
    def width(self) -> float:
        return max(800.0, 2 * MARGIN + 24 + self.slots * self.column)

    def left(self, slot: int) -> float:
        return MARGIN + 12 + slot * self.column

    def middle(self, slot: int) -> float:
        return self.left(slot) + self.column / 2

    def top(self, card: int) -> float:
        return HEADER + card * (CARD + self.gap)

    def floor(self, card: int) -> float:
        """Return the y coordinate of the baseline of the shard size bars in box number `card`."""
        return self.top(card) + 56 + BARS

    @property
    def bottom(self) -> float:
        """The y coordinate of the lower edge of the drawing's last box of replicas."""
        return self.top(self.cards - 1) + CARD


def draw(job: str, forecast: Forecast, element: ElementBytes) -> str:
    """Return the drawing of the shard layout after a failure, as the text of an SVG file."""
    shown = forecast.alike[:CARDS_SHOWN]
    arrows = _arrows(forecast)
    traced = 0 < len(arrows) <= ARROWS_SHOWN and len(shown) == len(forecast.alike)
    sheet = _Sheet(
        slots=forecast.shape.tensor,
        cards=len(shown),
        gap=64.0 if traced else 22.0,
        scale=BARS / max(_tallest(alike) for alike in shown),
    )
    rows = _rows(forecast, element)
    body = [
        text(MARGIN, 42, job, "ink title"),
        text(MARGIN, 66, failure_title(forecast), "ink heading"),
        *(text(MARGIN, 89 + 19 * line, words, "dim") for line, words in enumerate(rows)),
    ]
    if traced:
        body += _curves(sheet, arrows)
    for card, alike in enumerate(shown):
        body += _card(sheet, card, forecast, alike, element)
    y = bottom = sheet.bottom + (48 if traced else 34)
    for x, line, swatch, label in _legend(sheet, forecast):
        y = bottom + line * 22
        body.append(rect(x, y - 11, 12, 12, f'rx="2" {swatch}'))
        body.append(text(x + 18, y, label, "ink small"))
    y += 12
    for note in _notes(forecast, traced):
        for words in wrap(note, int((sheet.width - 2 * MARGIN) / 6.3)):
            y += 17
            body.append(text(MARGIN, y, words, "dim small"))
    title = f"{job}: {failure_title(forecast)}"
    return document(title, sheet.width, y + 22, body)


def _rows(forecast: Forecast, element: ElementBytes) -> tuple[str, str]:
    (before, after), throughput = forecast.memory(element), forecast.throughput
    least = f" ({forecast.moved / forecast.least:.2f} x the lower bound)" if forecast.least else ""
    return (
        f"transfers {amount(forecast.moved * element.moved)}{least}, peak memory per GPU "
        f"{amount(before)} → {amount(after)}",
        f"throughput {throughput.planned:.1%} of full speed ({throughput.equal_split:.1%} with an "
        f"equal batch split, {throughput.without_reduced:.1%} with only the full replicas)",
    )


def _card(
    sheet: _Sheet, card: int, forecast: Forecast, alike: ReplicasAlike, element: ElementBytes
) -> Iterator[str]:
    floor = sheet.floor(card)
    yield rect(MARGIN, sheet.top(card), sheet.width - 2 * MARGIN, CARD, 'class="card" rx="8"')
    title = alike_title(alike, forecast.shape.global_batch_size)
    yield text(MARGIN + 14, sheet.top(card) + 25, title, "ink heading")
    level = floor - sheet.scale
    yield (
        f'<line class="level" x1="{sheet.left(0):.1f}" x2="{sheet.left(sheet.slots):.1f}" '
        f'y1="{level:.1f}" y2="{level:.1f}"/>'
    )
    received, sent = forecast.received(), forecast.sent()
    small = "small" if sheet.column >= 60 else "tiny"
    for slot in range(sheet.slots):
        middle = sheet.middle(slot)
        shards = alike.shards if slot in alike.active else None
        yield f'<g class="slot{"" if shards else " vacant"}">'
        yield from _bars(sheet, slot, floor, shards) if shards else _vacant(sheet, slot, floor)
        name = f"slot {slot}" if sheet.wide else f"{slot}"
        yield text(middle, floor + 16, name, "ink small middle")
        refs = [SlotRef(replica, slot) for replica in alike.replicas]
        for totals, word, y in (
            (received, "receives", floor - BARS - 9),
            (sent, "sends", floor + 32),
        ):
            if most := max(totals.get(ref, 0) for ref in refs):
                label = amount(most * element.moved)
                label = f"{word} {label}" if sheet.wide else label
                yield text(middle, y, label, f"dim {small} middle")
        yield "</g>"


def _bars(sheet: _Sheet, slot: int, floor: float, shards: ShardMap) -> Iterator[str]:
    """Yield the SVG bars that show a TP rank's shard sizes, one bar per sharded dimension.

    Each bar has the rank's original shard at the bottom, and above it the slices that the rank took
    over from lost ranks.
    """
    owned = (f"{axis_name(axis.axis)} {owned_ranges(axis.owned[slot])}" for axis in shards.axes)
    yield f"<title>slot {slot}: {', '.join(owned)}</title>"
    pitch = sheet.bars / len(shards.axes)
    for position, axis in enumerate(shards.axes):
        x = sheet.middle(slot) + (position - len(shards.axes) / 2) * pitch + pitch * 0.08
        y = floor
        for home, atoms in (part for piece in axis.owned[slot] for part in cut(axis.home, piece)):
            height = len(atoms) * shards.tp_base / axis.atoms * sheet.scale
            y -= height
            fill = f'fill="{base_shard_color(home)}" rx="1.5"'
            # A gap of one pixel separates the segments.
            yield rect(x, y, pitch * 0.84, max(height - 1, 0.5), fill)


def _vacant(sheet: _Sheet, slot: int, floor: float) -> Iterator[str]:
    x, y = sheet.middle(slot) - sheet.bars / 2, floor - sheet.scale
    yield f"<title>slot {slot}: vacant</title>"
    yield rect(x, y, sheet.bars, sheet.scale, 'class="empty" rx="3"')


def _tallest(alike: ReplicasAlike) -> float:
    """Return the size of a replica's largest shard, relative to a shard at full TP."""
    if alike.shards is None:
        return 1.0
    base = alike.shards.tp_base
    return max(
        sum(map(len, axis.owned[slot])) * base / axis.atoms
        for axis in alike.shards.axes
        for slot in alike.active
    )


@dataclass(frozen=True, slots=True)
class _Arrow:
    """An arrow in the layout drawing, which shows shard data moving from one TP rank to another.

    `card` and `to_card` are the indices of the source and target boxes, each of which stands for a
    group of identical replicas. `home` is the TP rank that owned the data before any failure.
    """

    card: int
    slot: int
    to_card: int
    to_slot: int
    home: int


def _arrows(forecast: Forecast) -> dict[_Arrow, int]:
    """Return the drawing's transfer arrows, each with the number of tensor elements that it moves.

    Identical replicas share their arrows, so their transfers are added up.
    """
    cards = {
        replica: card for card, alike in enumerate(forecast.alike) for replica in alike.replicas
    }
    base_shards = dict(forecast.before.layout.base_shards)
    arrows: defaultdict[_Arrow, int] = defaultdict(int)
    for sizes, moves in zip(forecast.shape.sizes, stage_moves(forecast.after), strict=True):
        for move in moves:
            ends = cards[move.source.replica], move.source.slot
            to_ends = cards[move.target.replica], move.target.slot
            if move.axis is None or move.atoms is None:
                continue  # The move is of no base shard. The amounts next to the slots include it.
            for home, atoms in cut(base_shards[move.axis], move.atoms):
                arrows[_Arrow(*ends, *to_ends, home)] += sizes.of(move.axis) * len(atoms)
    return dict(arrows)


def _curves(sheet: _Sheet, arrows: Mapping[_Arrow, int]) -> Iterator[str]:
    """Yield the transfer arrows as SVG curves that pass behind the replicas' boxes."""
    most = max(arrows.values())
    for arrow, elements in arrows.items():
        card, to_card = arrow.card, arrow.to_card
        x, to_x = sheet.middle(arrow.slot), sheet.middle(arrow.to_slot)
        up = card > to_card
        y = sheet.top(card) - 2 if up else sheet.top(card) + CARD + 2
        to_y = sheet.top(to_card) - 2 if card < to_card else sheet.top(to_card) + CARD + 2
        bend, to_bend = (-44, 44) if up else (44, -44 if card < to_card else 44)
        width = 1 + 4 * elements / most
        stroke = f'stroke="{base_shard_color(arrow.home)}" stroke-width="{width:.1f}"'
        yield (
            f'<path class="arrow" {stroke} marker-end="url(#head)" d="M{x:.1f} {y:.1f} '
            f'C{x:.1f} {y + bend:.1f} {to_x:.1f} {to_y + to_bend:.1f} {to_x:.1f} {to_y:.1f}"/>'
        )


def _legend(sheet: _Sheet, forecast: Forecast) -> Iterator[tuple[float, int, str, str]]:
    """Yield the x coordinate, line number, swatch attributes and label of each legend entry."""
    active = set(forecast.after.layout.slots())
    lost = {ref.slot for ref in forecast.before.layout.slots() if ref not in active}
    slots = range(sheet.slots) if sheet.slots <= LEGEND_SHOWN else sorted(lost)[:LEGEND_SHOWN]
    entries = [(f'fill="{base_shard_color(slot)}"', f"shard of slot {slot}") for slot in slots]
    if lost:
        entries.append(('class="empty"', "vacant"))
    entry = 118.0
    row = int((sheet.width - 2 * MARGIN) // entry)
    for number, (swatch, words) in enumerate(entries):
        yield MARGIN + number % row * entry, number // row, swatch, words


def _notes(forecast: Forecast, traced: bool) -> Iterator[str]:
    names = ", ".join(axis_name(axis) for axis, _ in forecast.before.layout.base_shards)
    yield (
        f"The bars of a slot (TP rank) show, from left to right: {names}. A bar's height is the "
        "shard size, and the dashed line is the size with all GPUs."
    )
    if forecast.shape.tensor > LEGEND_SHOWN:
        yield "The bottom of each bar is the slot's original shard, in the slot's own color."
    if forecast.transfers:
        yield (
            "The amounts above and below a slot are the parameters and optimizer state that it"
            " receives and sends. Replicas that are drawn as one show their largest amount."
        )
        if not traced:
            pairs = counted(len(forecast.transfers), "pair")
            yield f"{pairs} of slots exchange data, which is too many arrows to draw."
    if hidden := forecast.alike[CARDS_SHOWN:]:
        replicas = sum(len(alike.replicas) for alike in hidden)
        yield f"Not drawn: {counted(replicas, 'more replica')} in {counted(len(hidden), 'kind')}."
    yield (
        "Throughput is estimated from the samples and the work of the most loaded slot. The "
        "estimate ignores communication and assumes equally fast GPUs."
    )
