"""`everstep compare`: check whether two runs trained the same steps on the same samples.

Runs are compared from their files alone: steps.jsonl, which has one line per committed step, and
summary.json. Two runs are equal if they committed the same steps, every step consumed the same
samples, and no loss differs by more than a tolerance.

How a run ended does not affect the verdict. A run without summary.json has not ended, or could not
write the file.

If steps deferred samples (`train.batch_tolerance`), steps are matched by their samples. Each step
must begin where the previous one ended, and is compared with the other run's step that contains its
middle sample. The losses of different batches differ by more than rounding, so they need a larger
tolerance.

A run may start from a checkpoint of any iteration, and is compared from its first step.

steps.jsonl has each step once, even after a rollback, so a file that repeats a step is damaged. A
run without committed steps is rejected, so that it is never called equal without evidence.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec
from rich.table import Table
from rich.text import Text

from everstep.elastic.config.differences import differing
from everstep.elastic.run_files.earlier_run import read_config
from everstep.elastic.run_files.lines import DamagedFile, parse, read_lines
from everstep.elastic.run_files.redaction import secrets_of_config, without_secrets
from everstep.health.formatting import step_name


@dataclass(frozen=True, slots=True)
class Comparison:
    """The result of comparing two runs, a and b. A step field is None if no step applies."""

    tolerance: float
    """The largest absolute difference of losses that counts as equal."""
    steps_a: int
    """The number of committed steps in the first run's steps.jsonl."""
    steps_b: int
    """The number of committed steps in the second run's steps.jsonl."""
    first_missing_step: int | None
    """The first step that only one of the runs committed."""
    max_loss_difference: float
    """The largest absolute difference of losses over the common steps."""
    max_loss_step: int | None
    """The step with the largest difference, or None if no step has comparable losses."""
    first_loss_step: int | None
    """The first step whose losses differ by more than the tolerance."""
    first_nan_step: int | None
    """The first step whose loss is NaN in exactly one run."""
    first_sample_step: int | None
    """The first step in which the two runs consumed different samples."""
    outcome_a: str
    """The outcome in the first run's summary.json, or "no summary" without that file."""
    outcome_b: str
    """The outcome in the second run's summary.json, or "no summary" without that file."""
    settings: Mapping[str, tuple[object, object]] | None
    """Both values of each setting that differs, or None if a run has no config.yaml."""
    first_batch_step: int | None = None
    """The first step whose batch starts at a different sample or has a different size."""
    from_step: int | None = None
    """The first step of the run that started later, if earlier steps were not compared."""

    @property
    def equal(self) -> bool:
        """Whether both runs took the same steps on the same samples with the same losses."""
        differences = (
            self.first_missing_step,
            self.first_loss_step,
            self.first_nan_step,
            self.first_sample_step,
        )
        return all(step is None for step in differences)


class _Step(msgspec.Struct, frozen=True):
    """The compared fields of a line of steps.jsonl. Null stands for NaN, which JSON lacks."""

    step: int
    loss: int | float | None
    sample_digest: str | int
    samples: int | None = None
    first_sample: int | None = None


class _Summary(msgspec.Struct, frozen=True):
    outcome: str


def compare_runs(a: Path, b: Path, tolerance: float) -> Comparison:
    """Compare two run directories. Losses at most `tolerance` apart count as equal.

    Raises DamagedFile if a file is missing, is damaged or has no committed step. Raises ValueError
    if the tolerance is negative or NaN.
    """
    if not tolerance >= 0:
        raise ValueError(f"The tolerance is {tolerance}, but it must be a number of at least 0.")
    steps_a = _read_steps(a / "steps.jsonl")
    steps_b = _read_steps(b / "steps.jsonl")
    config_a = read_config(a)
    config_b = read_config(b)
    common = sorted(steps_a.keys() & steps_b.keys())
    begins = max(min(steps_a), min(steps_b))
    from_step = begins if begins in common and min(steps_a) != min(steps_b) else None
    missing = [step for step in steps_a.keys() ^ steps_b.keys() if step >= (from_step or 0)]
    pairs = {step: (steps_a[step], steps_b[step]) for step in common}
    same_samples = {step: x.sample_digest == y.sample_digest for step, (x, y) in pairs.items()}
    same_batch: dict[int, bool] = {}
    if any(line.first_sample is not None for line in (*steps_a.values(), *steps_b.values())):
        spans_a = _spans(a, steps_a, config_a)
        spans_b = _spans(b, steps_b, config_b)
        same_batch = {step: spans_a[step] == spans_b[step] for step in common}
        pairs = {x: (steps_a[x], steps_b[y]) for x, y in _by_samples(spans_a, spans_b)}
        same_samples = {
            step: (same or not same_batch[step])
            and _follows(spans_a, step)
            and _follows(spans_b, step)
            for step, same in same_samples.items()
        }
    losses = {step: _loss_difference(x.loss, y.loss) for step, (x, y) in pairs.items()}
    finite = {step: value for step, value in losses.items() if not math.isnan(value)}
    # max keeps the first of equal values, and the steps are in order.
    worst = max(finite, key=finite.__getitem__, default=None)
    return Comparison(
        tolerance=tolerance,
        steps_a=len(steps_a),
        steps_b=len(steps_b),
        first_missing_step=min(missing, default=None),
        max_loss_difference=0.0 if worst is None else finite[worst],
        max_loss_step=worst,
        first_loss_step=_first({step: value <= tolerance for step, value in finite.items()}),
        first_nan_step=_first({step: not math.isnan(value) for step, value in losses.items()}),
        first_sample_step=_first(same_samples),
        outcome_a=_read_outcome(a / "summary.json"),
        outcome_b=_read_outcome(b / "summary.json"),
        settings=_differing_settings(config_a, config_b) if config_a and config_b else None,
        first_batch_step=_first(same_batch),
        from_step=from_step,
    )


def _spans(run: Path, steps: Mapping[int, _Step], config: Any) -> dict[int, range]:
    """Return the range of sample indices that each step consumed."""
    spans = {}
    end = 0
    for step, line in sorted(steps.items()):
        if line.samples is None and not config:
            raise DamagedFile(f"{run} has no config.yaml, which is needed for the batch size.")
        start = end if line.first_sample is None else line.first_sample
        end = start + (line.samples or config["train"]["global_batch_size"])
        spans[step] = range(start, end)
    return spans


def _follows(spans: Mapping[int, range], step: int) -> bool:
    """Return whether a step's samples begin where the previous step's ended, or True if unknown."""
    return step - 1 not in spans or spans[step - 1].stop == spans[step].start


def _by_samples(
    ours: Mapping[int, range], theirs: Mapping[int, range]
) -> Iterator[tuple[int, int]]:
    """Pair each step of `ours` with the step of `theirs` that contains its middle sample, if
    any."""
    steps = list(theirs)
    starts = [span.start for span in theirs.values()]
    for step, span in ours.items():
        middle = span[len(span) // 2]
        if middle in theirs[other := steps[bisect_right(starts, middle) - 1]]:
            yield step, other


def render(found: Comparison) -> Table:
    """Return the comparison as a table."""
    table = Table(
        "check",
        "result",
        "must match",
        title="The runs are equal" if found.equal else "The runs differ",
    )
    counts = f"{found.steps_a} and {found.steps_b}"
    if found.from_step is not None:
        counts += f", compared from {step_name(found.from_step)}, where one run began"
    if found.first_missing_step is not None:
        counts += f", only one run has {step_name(found.first_missing_step)}"
    table.add_row("committed iterations", counts, "yes")
    table.add_row("samples", _since(found.first_sample_step), "yes")
    if found.first_batch_step is not None:
        paired = "so iterations are matched by their samples"
        table.add_row("batches", f"{_since(found.first_batch_step)}, {paired}", "no")
    if found.max_loss_step is None:
        loss = "no iteration has a finite loss in both runs"
    else:
        worst = step_name(found.max_loss_step)
        loss = f"largest difference {found.max_loss_difference:.3g} at {worst}"
    if found.first_loss_step is not None:
        loss += f", first above {found.tolerance:.3g} at {step_name(found.first_loss_step)}"
    if found.first_nan_step is not None:
        loss += f", NaN in only one run at {step_name(found.first_nan_step)}"
    table.add_row("loss", loss, "yes")
    table.add_row("outcome", f"{found.outcome_a} and {found.outcome_b}", "no")
    changed = "\n".join(f"{name}: {a} and {b}" for name, (a, b) in (found.settings or {}).items())
    settings = "a config.yaml is missing" if found.settings is None else changed or "the same"
    table.add_row("settings", Text(settings, overflow="fold"), "no")
    return table


def _differing_settings(
    a: Mapping[str, Any], b: Mapping[str, Any]
) -> dict[str, tuple[object, object]]:
    secrets = secrets_of_config(a) | secrets_of_config(b)
    return without_secrets(dict(differing(a, b)), secrets)


def _since(step: int | None) -> str:
    return "the same" if step is None else f"different, first at {step_name(step)}"


def _first(agreement: Mapping[int, bool]) -> int | None:
    """Return the first step on which the runs disagree, or None."""
    return min((step for step, agrees in agreement.items() if not agrees), default=None)


def _loss_difference(a: float | None, b: float | None) -> float:
    """Return the absolute difference of two losses.

    The result is 0 for two NaNs or equal infinities, and NaN if only one loss is NaN.
    """
    a, b = (math.nan if loss is None else loss for loss in (a, b))
    if a == b or (math.isnan(a) and math.isnan(b)):
        return 0.0
    return abs(a - b)


def _read_steps(path: Path) -> dict[int, _Step]:
    steps: dict[int, _Step] = {}
    try:
        for number, taken in read_lines(path, _Step):
            if taken.step in steps:
                raise DamagedFile(f"{path}, line {number}: Step {taken.step} appears twice.")
            steps[taken.step] = taken
    except OSError as error:
        raise DamagedFile(f"{path} cannot be read: {error}") from None
    if not steps:
        problem = "has no committed step" if path.exists() else "does not exist"
        raise DamagedFile(f"{path} {problem}, so there is nothing to compare.")
    return steps


def _read_outcome(path: Path) -> str:
    try:
        return parse(path.read_bytes(), _Summary, str(path)).outcome
    except FileNotFoundError:
        return "no summary"
    except OSError as error:
        raise DamagedFile(f"{path} cannot be read: {error}") from None
