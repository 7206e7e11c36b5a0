"""The charts of `everstep report`: metrics by step, and each rank's workers over time.

A chart's size is bounded for a run of any length. A curve keeps its extremes and the steps around
incidents, and only the TP slots whose worker changed are drawn.
"""

from __future__ import annotations

import math
from array import array
from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from html import escape
from itertools import pairwise
from typing import NamedTuple

from everstep.health.formatting import duration
from everstep.trainer.views.svg import rect, text

WIDTH = 960.0
LEFT = 64.0
RIGHT = 16.0
TOP = 22.0
MAX_POINTS = 2000
MAX_DOTS = 30
"""The most points of a curve that are each marked, since a single one makes no line."""
MAX_SLOTS = 200
ROW = 18.0
LEGEND = {
    "failed": "incident, with its number in the table",
    "repeated": "repeated after a failure or restart",
    "abandoned": "abandoned by going back, so any curve here is the new one",
    "skipped": "skipped",
    "spike": "spike or NaN",
    "changed": "flags or code changed",
    "wrong": "not finite",
    "other": "the run of --compare",
    "active": "on a GPU",
    "empty": "not running",
    "steady": "on the same GPU throughout a launch",
    "gap": "between launches",
}
"""The meaning of each CSS class that needs one. A chart explains those that it uses."""


class Point(NamedTuple):
    """A metric's value at one step. A non-finite value is drawn as a marker, not on the curve."""

    step: int
    value: float


class Band(NamedTuple):
    """A shaded range of steps. `kind` is its CSS class."""

    first: int
    last: int
    kind: str


class Mark(NamedTuple):
    """An incident at a step, or at a time in the chart of the ranks."""

    place: float
    number: int
    title: str


@dataclass(slots=True)
class LaunchSlots:
    """The workers that each TP slot has had in one launch, each with the time of its start."""

    workers: dict[str, list[tuple[float, str | None]]] = field(default_factory=dict)
    ended_at: float = 0.0

    @property
    def began_at(self) -> float:
        """The time of the launch's first plan."""
        return next(iter(self.workers.values()))[0][0]

    def assign(self, slot: str, member: str | None, at: float) -> None:
        """Give a slot another worker, or None."""
        spans = self.workers.setdefault(slot, [])
        if not spans or spans[-1][1] != member:
            spans.append((at, member))

    def lose(self, member: str, at: float) -> None:
        """Leave the slot of a worker vacant, until a plan fills it."""
        for slot, spans in self.workers.items():
            if spans[-1][1] == member:
                self.assign(slot, None, at)


@dataclass(slots=True)
class Series:
    """A compact list of one value per step, for millions of steps. A missing value is NaN."""

    steps: array[int] = field(default_factory=lambda: array("q"))
    values: array[float] = field(default_factory=lambda: array("d"))

    def add(self, first: int, *values: float | None) -> None:
        """Add consecutive steps, and discard earlier values of these and later steps, which were
        rolled back."""
        self.add_known(first, *[math.nan if value is None else value for value in values])

    def add_known(self, first: int, *values: float | None) -> None:
        """Like `add`, for a metric that only some steps have. The others get no point."""
        kept = bisect_left(self.steps, first)
        del self.steps[kept:], self.values[kept:]
        self.steps.fromlist([step for step, it in enumerate(values, first) if it is not None])
        self.values.fromlist([value for value in values if value is not None])

    def thinned(self, kept: frozenset[int], most: int = MAX_POINTS) -> list[Point]:
        """Return the series downsampled to about `most` points.

        The result has the minimum and maximum of each interval, the first and last points, the
        steps in `kept`, and up to `most` points that are not finite.
        """
        number = len(self.steps)
        if number <= most:
            return [Point(*pair) for pair in zip(self.steps, self.values, strict=True)]
        length = math.ceil(2 * number / most)
        chosen = {0, number - 1}
        not_finite: list[int] = []
        for start in range(0, number, length):
            finite = part = self.values[start : start + length].tolist()
            if not math.isfinite(sum(part)):
                finite = [*filter(math.isfinite, part)]
                not_finite += [n for n, value in enumerate(part, start) if not math.isfinite(value)]
            if finite:
                chosen |= {start + part.index(min(finite)), start + part.index(max(finite))}
        chosen.update(not_finite[:: math.ceil(len(not_finite) / most) or 1])
        for step in kept:
            index = bisect_left(self.steps, step)
            if index < number and self.steps[index] == step:
                chosen.add(index)
        return [Point(self.steps[index], self.values[index]) for index in sorted(chosen)]


def step_chart(
    name: str,
    values: Series,
    other: Series | None = None,
    marks: Sequence[Mark] = (),
    bands: Sequence[Band] = (),
    *,
    from_zero: bool = False,
    covers: Sequence[int] = (),
) -> str:
    """Return the chart of `values` by step, with those of an `other` run for comparison.

    Its axis also `covers` these steps, so that the charts of a page line up.
    """
    height = 280.0
    floor = height - 40
    marks = marks[-MAX_POINTS:]
    near = frozenset(int(mark.place) + near for mark in marks for near in (-1, 0, 1))
    own = values.thinned(near)
    beneath = other.thinned(near) if other is not None else []
    finite = [point.value for point in (*own, *beneath) if math.isfinite(point.value)]
    if not finite:
        return ""
    low = 0.0 if from_zero else min(finite)
    high = max(finite)
    margin = 0.05 * (high - low) or 0.5
    low = low if from_zero else low - margin
    high = high + margin
    # A run may begin from a checkpoint of a late iteration.
    first = min([*covers, *(point.step for point in (*own[:1], *beneath[:1]))])
    last = max(first + 1, *covers, *(point.step for point in (*own[-1:], *beneath[-1:])))
    # The step that halted a job has no value.
    last = max([last, *(int(mark.place) for mark in marks), *(band.last for band in bands)])

    def x(step: float) -> float:
        return LEFT + (WIDTH - LEFT - RIGHT) * max(0, step - first + 0.5) / (last - first + 1)

    def y(value: float) -> float:
        return TOP + (floor - TOP) * (high - value) / (high - low)

    def line(series: Sequence[Point], kind: str) -> Iterator[str]:
        drawn = [point for point in series if math.isfinite(point.value)]
        if places := " ".join(f"{x(step):.1f},{y(value):.1f}" for step, value in drawn):
            yield f'<polyline class="{kind}" points="{places}"/>'
        for step, value in drawn if len(drawn) <= MAX_DOTS else ():
            title = f"<title>iteration {step}: {value:.6g}</title>"
            place = f'cx="{x(step):.1f}" cy="{y(value):.1f}" r="2.5"'
            yield f'<circle class="dot {kind}" {place}>{title}</circle>'

    body: list[str] = []
    for value in _ticks(low, high):
        across = f'x1="{LEFT}" x2="{WIDTH - RIGHT}" y1="{y(value):.1f}" y2="{y(value):.1f}"'
        body.append(f'<line class="grid" {across}/>')
        body.append(text(LEFT - 8, y(value) + 4, _short(value), "dim small end"))
    for step in (tick for tick in _ticks(first, last) if tick.is_integer()):
        body.append(text(x(step), floor + 16, f"{step:.12g}", "dim small middle"))
    body.append(text(x((first + last) / 2), height - 6, "iteration", "dim small middle"))
    for band in bands:
        left = x(band.first - 0.5)
        width = max(3.0, x(band.last + 0.5) - left)
        area = rect(left, TOP, width, floor - TOP, f'class="{band.kind}"')
        steps = (
            f"iterations {band.first}-{band.last}"
            if band.last > band.first
            else f"iteration {band.last}"
        )
        body.append(f"<g><title>{steps}: {LEGEND[band.kind]}</title>{area}</g>")
    body += _marks(marks, x, floor)
    body += [*line(beneath, "other"), *line(own, "own")]
    for point in own:
        if not math.isfinite(point.value):
            title = f"<title>iteration {point.step}: {point.value}</title>"
            place = f'cx="{x(point.step):.1f}" cy="{TOP}" r="4"'
            body.append(f'<circle class="wrong" {place}>{title}</circle>')
    return _svg(f"{name} by iteration", height, body)


def slot_chart(launches: Sequence[LaunchSlots], marks: Sequence[Mark]) -> str:
    """Return an SVG timeline that shows which worker process served as each rank.

    The ranks that every launch has had, each with a single worker, share one row.
    """
    launches = [launch for launch in launches if launch.workers]
    if not launches:
        return ""
    slots = {slot for launch in launches for slot in launch.workers}
    changed = (slot for slot in slots if any(len(it.workers.get(slot, ())) != 1 for it in launches))
    shown = sorted(changed, key=_by_number)[:MAX_SLOTS]
    steady = len(slots) - len(shown)
    began = launches[0].began_at
    length = max(launches[-1].ended_at - began, 1e-3)

    def x(at: float) -> float:
        return 180 + (WIDTH - 180 - RIGHT) * max(0.0, at - began) / length

    def bar(since: float, until: float, y: float, height: float, kind: str, title: str) -> str:
        area = rect(x(since), y, max(0.8, x(until) - x(since) - 0.8), height, f'class="{kind}"')
        return f"<g><title>{escape(title)}</title>{area}</g>"

    body: list[str] = []
    y = TOP
    for slot in shown:
        name = slot.replace("slot", "TP rank")
        body.append(text(172, y + 12, name, "dim small end"))
        for launch in launches:
            spans = pairwise([*launch.workers.get(slot, ()), (launch.ended_at, None)])
            for (at, member), (until, _) in spans:
                kind = "active" if member is not None else "empty"
                body.append(bar(at, until, y, ROW - 3, kind, f"{name}: {member or LEGEND[kind]}"))
        y += ROW
    if steady:
        words = f"{steady} {'more' if shown else 'TP ranks'}, unchanged"
        body.append(text(172, y + 12, words, "dim small end"))
        body += [bar(it.began_at, it.ended_at, y, ROW - 3, "steady", words) for it in launches]
        y += ROW
    for before, after in pairwise(launches):
        title = f"{duration(max(0.0, after.began_at - before.ended_at))} {LEGEND['gap']}"
        body.append(bar(before.ended_at, after.began_at, TOP, y - TOP - 3, "gap", title))
    size, unit = (3600, "h") if length > 3 * 3600 else (60, "min") if length > 600 else (1, "s")
    for tick in _ticks(0, length / size):
        body.append(text(x(began + tick * size), y + 14, f"{tick:g} {unit}", "dim small middle"))
    body.append(text(x(began + length / 2), y + 32, "time since the start", "dim small middle"))
    body += _marks(marks[-MAX_POINTS:], x, y)
    return _svg("TP ranks and their workers over time", y + 38, body)


def _marks(marks: Sequence[Mark], x: Callable[[float], float], floor: float) -> Iterator[str]:
    """Yield a line for each incident, with its number on top if it fits."""
    taken = -math.inf
    for mark in sorted(marks):
        across = x(mark.place)
        down = f'x1="{across:.1f}" x2="{across:.1f}" y1="{TOP - 4}" y2="{floor}"'
        yield f'<line class="failed" {down}><title>{escape(mark.title)}</title></line>'
        half_width = 5 * len(str(mark.number))
        if across - half_width > taken:
            yield text(across, TOP - 8, str(mark.number), "incident middle")
            taken = across + half_width


def _svg(title: str, height: float, body: Sequence[str]) -> str:
    """Return a chart with its legend."""
    drawn = "\n".join(body)
    legend = "".join(
        f'<li><span class="key {kind}"></span>{meaning}</li>'
        for kind, meaning in LEGEND.items()
        if f'class="{kind}"' in drawn
    )
    start = f'<svg viewBox="0 0 {WIDTH:g} {height:g}" role="img"><title>{title}</title>'
    return f'{start}{drawn}</svg><ul class="legend">{legend}</ul>'


def _short(value: float) -> str:
    """Format a number compactly for an axis: 2e-05, 2.5, 800, 40k, 1.5M."""
    size, unit = (1e6, "M") if value >= 1e6 else (1e3, "k") if value >= 1e3 else (1.0, "")
    return f"{value / size:g}{unit}"


def _ticks(low: float, high: float) -> list[float]:
    """Return about five round numbers between `low` and `high`."""
    size = 10.0 ** math.floor(math.log10((high - low) / 4))
    step = next(size * factor for factor in (1, 2, 5, 10) if (high - low) / (size * factor) <= 6)
    first = math.ceil(low / step)
    return [float(f"{step * factor:.12g}") for factor in range(first, math.floor(high / step) + 1)]


def _by_number(slot: str) -> tuple[int, ...]:
    """Return a sort key that orders labels by their numbers, so that slot 10 follows slot 9."""
    return tuple(int(word) for word in slot.split() if word.isdecimal())
