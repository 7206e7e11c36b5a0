"""Compares everstep's losses with torchrun's, and checks that each recovery happened.

This module is pure. It counts iterations from 1, as Megatron does.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum
from itertools import groupby
from typing import Any

ROUNDING = 1e-4
"""The largest difference of a loss that another order of float32 additions explains."""

# The TP degrees of the two replicas.
FULL = (2, 2)
REDUCED = (2, 1)


class Event(StrEnum):
    """The reason why the ranks started."""

    START = "start"
    KILL = "rank killed"
    LOSS = "GPU lost"
    RETURN = "GPU returned"
    OTHER = "other restart"


@dataclass(frozen=True, slots=True)
class EverstepRun:
    """The files of a finished run, parsed."""

    summary: dict[str, Any]
    journal: list[dict[str, Any]]
    steps: list[dict[str, Any]]


@dataclass(frozen=True, slots=True)
class Stretch:
    """The iterations from one event to the next, with their losses under both launchers."""

    event: Event
    degrees: tuple[int, ...]
    iterations: Sequence[int]
    torchrun: Sequence[float]
    everstep: Sequence[float]
    tolerance: float

    @property
    def difference(self) -> float:
        """The largest difference of a loss, which is infinite if one is NaN."""
        gaps = [abs(a - b) for a, b in zip(self.torchrun, self.everstep, strict=True)]
        return math.inf if any(map(math.isnan, gaps)) else max(gaps)

    @property
    def matches(self) -> bool:
        """Whether all losses are as close as everstep promises."""
        return self.difference <= self.tolerance


@dataclass(frozen=True, slots=True)
class Comparison:
    """The result of the demo, which has passed if there are no `problems`."""

    stretches: Sequence[Stretch]
    problems: Sequence[str]


def printed_losses(log: str) -> dict[int, float]:
    """Return the loss of each iteration in the output of the demo's script."""
    lines = re.findall(r"iteration (\d+) \| exact loss: (\S+) \|", log)
    return {int(iteration): float(loss) for iteration, loss in lines}


def compare(
    torchrun: Mapping[int, float], without_failures: Mapping[int, float], run: EverstepRun
) -> Comparison:
    """Compare everstep's losses, `without_failures` and in the `run` with them, to torchrun's."""
    stretches = list(_stretches(torchrun, run))
    problems = [
        f"In iterations {each.iterations[0]} to {each.iterations[-1]}, a loss differs from "
        f"torchrun's by {each.difference:.1e}, but the limit is {each.tolerance:g}."
        for each in stretches
        if not each.matches
    ]
    if without_failures != torchrun:
        problems.append("Without failures, the losses are not bit for bit those of torchrun.")
    committed = [number for each in stretches for number in each.iterations]
    if committed != sorted(torchrun):
        problems.append(f"everstep ran iterations {committed}, and torchrun {sorted(torchrun)}.")
    if lost := run.summary["lost_steps"]:
        problems.append(f"everstep rolled back {lost} of its committed steps.")
    happened = {each.event for each in stretches}
    for event, problem in (
        (Event.KILL, "No killed rank was replaced."),
        (Event.LOSS, "No replica trained at a reduced TP degree."),
        (Event.RETURN, "No lost GPU returned to training."),
    ):
        if event not in happened:
            problems.append(problem)
    return Comparison(stretches, problems)


def _stretches(torchrun: Mapping[int, float], run: EverstepRun) -> Iterator[Stretch]:
    ended_by_fault = {
        entry["generation"]
        for entry in run.journal
        if entry["event"] == "failure" and entry.get("fault")
    }
    before = None
    tolerance = 0.0
    for generation, group in groupby(run.steps, lambda line: line["generation"]):
        lines = list(group)
        degrees = tuple(stages[0] for stages in lines[0]["degrees"])
        if degrees != FULL:
            # The weights keep these rounding errors after the GPU has returned.
            tolerance = ROUNDING
        iterations = [line["step"] + 1 for line in lines]
        yield Stretch(
            event=_event(before, degrees, after_fault=generation - 1 in ended_by_fault),
            degrees=degrees,
            iterations=iterations,
            torchrun=[torchrun.get(number, math.nan) for number in iterations],
            everstep=[math.nan if line["loss"] is None else float(line["loss"]) for line in lines],
            tolerance=tolerance,
        )
        before = degrees


def _event(before: tuple[int, ...] | None, now: tuple[int, ...], *, after_fault: bool) -> Event:
    if before is None:
        return Event.START
    if (before, now) == (FULL, REDUCED):
        return Event.LOSS
    if (before, now) == (REDUCED, FULL):
        return Event.RETURN
    return Event.KILL if before == now and after_fault else Event.OTHER
