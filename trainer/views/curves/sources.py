"""Tells a run directory, a log and a TensorBoard folder apart, and reads the curve of each."""

from __future__ import annotations

import math
import os
from pathlib import Path

import msgspec

from everstep.elastic.run_files.lines import DamagedFile, read_lines
from everstep.elastic.run_files.run_dir import JOURNAL, STEPS
from everstep.trainer.views.curves.curve import UNNAMED, Curve, Reading
from everstep.trainer.views.curves.event_files import EVENT_FILES, event_files_in, read_event_files
from everstep.trainer.views.curves.megatron_log import read_log


class Step(msgspec.Struct, frozen=True, gc=False):
    """The compared fields of a line of steps.jsonl. Null stands for NaN, which JSON lacks."""

    step: int
    loss: int | float | None
    sample_digest: str | int
    samples: int | None = None
    first_sample: int | None = None
    grad_norm: int | float | None = 0.0
    metrics: dict[str, float | None] | None = None


def is_run(path: Path) -> bool:
    """Return whether a path is a run directory."""
    return any(os.path.exists(path / name) for name in (STEPS, JOURNAL))  # noqa: PTH110


def read_curve(path: Path) -> Curve:
    """Return the curve of a run, a log or TensorBoard. Raises ValueError if it has none."""
    try:
        if is_run(path):
            return _curve_of(read_steps(path / STEPS))
        if not path.is_dir():
            return read_event_files(path, [path]) if path.match(EVENT_FILES) else read_log(path)
        if files := event_files_in(path):
            return read_event_files(path, files)
    except OSError as error:
        raise ValueError(f"{error.filename or path} cannot be read: {error.strerror}.") from None
    raise ValueError(
        f"{path} has neither a run's {STEPS} nor TensorBoard's event files. For a log in it, pass "
        "the file."
    )


def read_steps(path: Path) -> dict[int, Step]:
    """Return the lines of steps.jsonl by step. Raises DamagedFile."""
    steps: dict[int, Step] = {}
    try:
        for number, taken in read_lines(path, Step):
            if taken.step in steps:
                raise DamagedFile(f"{path}, line {number}: Step {taken.step} appears twice.")
            steps[taken.step] = taken
    except OSError as error:
        raise DamagedFile(f"{path} cannot be read: {error}") from None
    if not steps:
        problem = "has no committed step" if path.exists() else "does not exist"
        raise DamagedFile(f"{path} {problem}, so there is nothing to compare.")
    return steps


def _curve_of(steps: dict[int, Step]) -> Curve:
    readings = {step + 1: _reading_of(steps[step]) for step in sorted(steps)}
    names = dict.fromkeys(name for reading in readings.values() for name in reading.losses)
    return Curve(readings, tuple(names))


def _reading_of(line: Step) -> Reading:
    losses = {UNNAMED: math.nan if line.loss is None else line.loss}
    if line.metrics:
        losses |= {name: math.nan if it is None else it for name, it in line.metrics.items()}
    _, is_range, last_sample = str(line.sample_digest).partition("-")
    consumed = int(last_sample) + 1 if is_range and last_sample.isdecimal() else None
    return Reading(losses, (line.step + 1,), consumed, skipped=int(line.grad_norm is None))
