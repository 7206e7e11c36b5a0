"""Keeps the loss curve across recoveries, so that spike detection does not start over.

Only the last rank has the curve. It comes from the snapshot that the rank loads, or else from the
run's steps.jsonl.
"""

from __future__ import annotations

import bisect
import io
import queue
import threading
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Final

import msgspec

from everstep.elastic.run_files.lines import DamagedFile, parse
from everstep.elastic.run_files.run_dir import STEPS
from everstep.trainer.megatron_loop.adapter import library
from everstep.trainer.megatron_loop.base.assignment import Assignment
from everstep.trainer.numerics.loss_curve import LossCurve, Point

LOSS_CURVE: Final = "loss curve"
"""The curve's name among a snapshot's values."""
READ_SECONDS: Final = 5.0


class _Line(msgspec.Struct):
    step: int
    loss: float | None
    grad_norm: float | None


def encode(curve: LossCurve) -> str:
    """Return a curve as a snapshot stores it. Another thread may be adding to it."""
    return msgspec.json.encode(list(curve.points)).decode()


def restore(curve: LossCurve, assignment: Assignment, saved: str, before: int) -> None:
    """Add the steps `before` a step to an empty curve. `saved` is the snapshot's curve, or ""."""
    # An update or a new phase may bring other data, with another loss.
    if assignment.snapshots.trial is not None:
        return
    phases = getattr(library.current().arguments(), "phase_transition_iterations", None) or ()
    begun = [step for step in phases if step <= assignment.plan.resume_step]
    steps = range(max(0, before - curve.span, *begun), before)
    if saved:
        points = msgspec.json.decode(saved, type=list[Point])
    else:
        points = _read_in_time(assignment.logs.parent / STEPS, steps) if steps else []
    for point in points:
        if point.step in steps:
            curve.add(*point)


def _read_in_time(path: Path, steps: range) -> list[Point]:
    """Read points in another thread, because training must not hang with the run's storage."""
    read: queue.SimpleQueue[list[Point]] = queue.SimpleQueue()
    threading.Thread(target=lambda: read.put(read_points(path, steps)), daemon=True).start()
    try:
        return read.get(timeout=READ_SECONDS)
    except queue.Empty:
        print(f"WARNING: Spike detection starts over, because reading {path} takes too long.")
        return []


def read_points(path: Path, steps: range) -> list[Point]:
    """Return those of `steps` that a steps.jsonl has. It may be huge, damaged or missing."""
    points: list[Point] = []
    with suppress(OSError), path.open("rb") as file:

        def lines_after(offset: int) -> Iterator[_Line]:
            file.seek(offset)
            for text in islice(file, bool(offset), None):
                with suppress(DamagedFile):
                    yield parse(text, _Line, "")

        def step_after(offset: int) -> int:
            return next((line.step for line in lines_after(offset)), steps.stop)

        offsets = range(file.seek(0, io.SEEK_END))
        for line in lines_after(bisect.bisect_left(offsets, steps.start, key=step_after)):
            if line.step >= steps.stop:
                break
            if line.grad_norm is not None:
                points.append(Point(line.step, line.loss or 0.0, line.grad_norm))
    return points
