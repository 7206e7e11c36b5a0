"""Keeps the loss curve across recoveries, so that spike detection does not start over.

Only the last rank has the curve. It comes from the snapshot that the rank loads, or else from the
run's steps.jsonl.
"""

from __future__ import annotations

import bisect
import io
from collections.abc import Iterator, Mapping
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Any, Final

import msgspec

from everstep.elastic.run_files.lines import DamagedFile, lines_forward, parse
from everstep.elastic.run_files.output import say
from everstep.elastic.run_files.run_dir import STEPS
from everstep.trainer.base.assignment import RankContext
from everstep.trainer.base.interruption import in_background
from everstep.trainer.features.numerics.judging.loss_curve import LossCurve, Point
from everstep.trainer.hooks import library

LOSS_CURVE: Final = "loss curve"
"""The name of the curve's points among a snapshot's values."""
READ_SECONDS: Final = 5.0


class _Line(msgspec.Struct):
    step: int
    loss: float | None
    grad_norm: float | None


def encode(curve: LossCurve) -> dict[str, str]:
    """Return a curve as a snapshot stores it. Another thread may be adding to it."""
    return {LOSS_CURVE: msgspec.json.encode(list(curve.points)).decode()}


def restore(
    curve: LossCurve, assignment: RankContext, saved: Mapping[str, Any], before: int
) -> None:
    """Add the steps `before` a step to an empty curve. `saved` has a snapshot's values, if any."""
    # An update or a new phase may bring other data, with another loss.
    if assignment.megatron.trial is not None:
        return
    phases = getattr(library.current().arguments(), "phase_transition_iterations", None) or ()
    begun = [step for step in phases if step <= assignment.plan.resume_step]
    steps = range(max(0, before - curve.span, *begun), before)
    if LOSS_CURVE in saved:
        points = msgspec.json.decode(saved[LOSS_CURVE], type=list[Point])
    elif steps:
        points = _read_in_time(assignment.logs.parent / STEPS, steps)
    else:
        return
    for point in points:
        if point.step in steps:
            curve.add(*point)


def _read_in_time(path: Path, steps: range) -> list[Point]:
    """Read a curve in another thread, because training must not hang with the run's storage."""
    try:
        return in_background(lambda: read_points(path, steps), "loss curve").result(READ_SECONDS)
    except TimeoutError:
        say(f"WARNING: Spike detection starts over, because reading {path} takes too long.")
        return []


def read_points(path: Path, steps: range) -> list[Point]:
    """Return those of `steps` that a steps.jsonl has. It may be huge, damaged or missing."""
    lines = _read_lines(path, steps)
    return [
        Point(it.step, it.loss or 0.0, it.grad_norm) for it in lines if it.grad_norm is not None
    ]


def _read_lines(path: Path, steps: range) -> Iterator[_Line]:
    with suppress(OSError), path.open("rb") as file:

        def lines_after(offset: int) -> Iterator[_Line]:
            file.seek(offset)
            for text in islice(lines_forward(file), bool(offset), None):
                with suppress(DamagedFile):
                    yield parse(text, _Line, "")

        def step_after(offset: int) -> int:
            return next((line.step for line in lines_after(offset)), steps.stop)

        offsets = range(file.seek(0, io.SEEK_END))
        for line in lines_after(bisect.bisect_left(offsets, steps.start, key=step_after)):
            if line.step >= steps.stop:
                break
            yield line
