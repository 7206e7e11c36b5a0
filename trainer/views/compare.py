"""Hold two runs against each other: did they take the same steps, on the same samples?

Theory of operation. A run directory is a contract (`steps.jsonl`, one line a committed step, and
`summary.json`), so two runs are compared from their files alone. They are equal when they committed
the same steps, every step consumed the same samples, and no loss differs by more than a tolerance.
Digests of the weights are reported but do not decide: another layout adds the same numbers in
another order, which changes the last bits of the weights of a run that is entirely right.
How a run ended does not decide either, and one without summary.json has not ended, or could not
say so.

Where steps have left samples to the next one (`train.batch_tolerance`), samples count instead: each
step must begin where the one before it ended, and is held against the step of the other run that
has its middle sample. Losses of unlike batches differ by more than rounding.

A run on Megatron's loop may begin from a checkpoint of any iteration. It is compared from there on.

A file has each step once, also where a run went back to a checkpoint; one that repeats a step is
damaged. A comparison without evidence (a run with no committed step) is refused rather than called
equal.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from operator import itemgetter
from pathlib import Path
from typing import Any

import msgspec
from rich.table import Table
from rich.text import Text

from everstep.elastic.config.differences import differing
from everstep.elastic.run_files.earlier_run import read_config
from everstep.elastic.run_files.lines import DamagedFile, parse, read_lines


@dataclass(frozen=True, slots=True)
class Comparison:
    """What two runs, a and b, have in common.

    Attributes:
        tolerance: largest absolute difference of losses that still counts as equal.
        steps_a: number of committed steps in a's steps.jsonl.
        steps_b: number of committed steps in b's steps.jsonl.
        first_missing_step: first step that only one of the runs committed; None: there is none.
        max_loss_difference: largest absolute difference of losses over the common steps.
        max_loss_step: the step where it is; None: no common step has a finite loss on both sides.
        first_loss_step: first step whose losses differ by more than the tolerance.
        first_nan_step: first step where the loss is not a number in exactly one run.
        first_sample_step: first step that consumed different samples.
        weights_compared: number of steps for which both runs have a digest of the weights.
        first_weights_step: first of these whose digests differ.
        outcome_a: how a ended, from its summary.json; "no summary" without one.
        outcome_b: how b ended, likewise.
        first_batch_step: first step whose batch begins elsewhere in b, or has another size.
        from_step: where the later run began, if the steps before that were left out.
        settings: those that differ, with both values; None unless both have a config.yaml.
    """

    tolerance: float
    steps_a: int
    steps_b: int
    first_missing_step: int | None
    max_loss_difference: float
    max_loss_step: int | None
    first_loss_step: int | None
    first_nan_step: int | None
    first_sample_step: int | None
    weights_compared: int
    first_weights_step: int | None
    outcome_a: str
    outcome_b: str
    settings: Mapping[str, tuple[object, object]] | None
    first_batch_step: int | None = None
    from_step: int | None = None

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
    """What is compared of a line of steps.jsonl. Strict JSON has no nan: null stands for it."""

    step: int
    loss: int | float | None
    sample_digest: str | int
    weights_digest: str | int | None = None
    samples: int | None = None
    first_sample: int | None = None


class _Summary(msgspec.Struct, frozen=True):
    outcome: str


def compare_runs(a: Path, b: Path, tolerance: float) -> Comparison:
    """Compare two run directories; losses at most `tolerance` apart count as equal.

    Raises DamagedFile for a file that is missing, damaged or without any committed step, and
    ValueError for a tolerance that is negative or not a number.
    """
    if not tolerance >= 0:
        raise ValueError(f"tolerance is {tolerance}; it must be a number of at least 0")
    steps_a, steps_b = _read_steps(a / "steps.jsonl"), _read_steps(b / "steps.jsonl")
    config_a, config_b = read_config(a), read_config(b)
    common = sorted(steps_a.keys() & steps_b.keys())
    begins, later = max((min(steps_a), config_a), (min(steps_b), config_b), key=itemgetter(0))
    has_moved_in = later.get("script", {}).get("loop") == "megatron" and begins in common
    from_step = begins if has_moved_in and min(steps_a) != min(steps_b) else None
    missing = [step for step in steps_a.keys() ^ steps_b.keys() if step >= (from_step or 0)]
    pairs = {step: (steps_a[step], steps_b[step]) for step in common}
    same_samples = {step: x.sample_digest == y.sample_digest for step, (x, y) in pairs.items()}
    same_batch: dict[int, bool] = {}
    if any(each.first_sample is not None for each in (*steps_a.values(), *steps_b.values())):
        spans_a, spans_b = _spans(a, steps_a, config_a), _spans(b, steps_b, config_b)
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
    weighed = {
        step: x.weights_digest == y.weights_digest
        for step, (x, y) in pairs.items()
        if x.weights_digest is not None and y.weights_digest is not None
    }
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
        weights_compared=len(weighed),
        first_weights_step=_first(weighed),
        outcome_a=_read_outcome(a / "summary.json"),
        outcome_b=_read_outcome(b / "summary.json"),
        settings=dict(differing(config_a, config_b)) if config_a and config_b else None,
        first_batch_step=_first(same_batch),
        from_step=from_step,
    )


def _spans(run: Path, steps: Mapping[int, _Step], config: Any) -> dict[int, range]:
    """The samples of each step, by their numbers in the order of all."""
    spans, end = {}, 0
    for step, each in sorted(steps.items()):
        if each.samples is None and not config:
            raise DamagedFile(f"{run}: config.yaml is missing, which has the size of the batch")
        start = end if each.first_sample is None else each.first_sample
        end = start + (each.samples or config["train"]["global_batch_size"])
        spans[step] = range(start, end)
    return spans


def _follows(spans: Mapping[int, range], step: int) -> bool:
    """Whether a step begins where the one before it ended, as far as is known."""
    return step - 1 not in spans or spans[step - 1].stop == spans[step].start


def _by_samples(
    ours: Mapping[int, range], theirs: Mapping[int, range]
) -> Iterator[tuple[int, int]]:
    """Our steps, each with theirs that has its middle sample, if one has."""
    steps, starts = list(theirs), [span.start for span in theirs.values()]
    for step, span in ours.items():
        middle = span[len(span) // 2]
        if middle in theirs[other := steps[bisect_right(starts, middle) - 1]]:
            yield step, other


def render(found: Comparison) -> Table:
    """A table of what was compared, for a terminal."""
    table = Table(
        "compared",
        "result",
        "decides",
        title="The runs are equal" if found.equal else "The runs differ",
    )
    counts = f"{found.steps_a} and {found.steps_b}"
    if found.from_step is not None:
        counts += f"; compared from step {found.from_step}, where one run began"
    if found.first_missing_step is not None:
        counts += f"; only one run has step {found.first_missing_step}"
    table.add_row("committed steps", counts, "yes")
    table.add_row("samples", _since(found.first_sample_step), "yes")
    if found.first_batch_step is not None:
        paired = "steps are compared by their samples"
        table.add_row("batches", f"{_since(found.first_batch_step)}; {paired}", "no")
    if found.max_loss_step is None:
        loss = "no step with a number on both sides"
    else:
        loss = f"at most {found.max_loss_difference:.3g} apart, at step {found.max_loss_step}"
    if found.first_loss_step is not None:
        loss += f"; beyond {found.tolerance:.3g} since step {found.first_loss_step}"
    if found.first_nan_step is not None:
        loss += f"; not a number in one run at step {found.first_nan_step}"
    table.add_row("loss", loss, "yes")
    weights = _since(found.first_weights_step) if found.weights_compared else "no digests"
    table.add_row(f"weights ({found.weights_compared} steps)", weights, "no")
    table.add_row("outcome", f"{found.outcome_a} and {found.outcome_b}", "no")
    changed = "\n".join(f"{name}: {a} and {b}" for name, (a, b) in (found.settings or {}).items())
    settings = "a config.yaml is missing" if found.settings is None else changed or "the same"
    table.add_row("settings", Text(settings, overflow="fold"), "no")
    return table


def _since(step: int | None) -> str:
    return "the same" if step is None else f"different, first at step {step}"


def _first(agreement: Mapping[int, bool]) -> int | None:
    """First step on which the runs do not agree."""
    return min((step for step, agrees in agreement.items() if not agrees), default=None)


def _loss_difference(a: float | None, b: float | None) -> float:
    """Absolute difference; 0 for two nans or equal infinities, nan for a nan on one side only."""
    a, b = (math.nan if loss is None else loss for loss in (a, b))
    if a == b or (math.isnan(a) and math.isnan(b)):
        return 0.0
    return abs(a - b)


def _read_steps(path: Path) -> dict[int, _Step]:
    steps: dict[int, _Step] = {}
    try:
        for number, taken in read_lines(path, _Step):
            if taken.step in steps:
                raise DamagedFile(f"{path}, line {number}: step {taken.step} is there twice")
            steps[taken.step] = taken
    except OSError as error:
        raise DamagedFile(f"{path}: cannot be read: {error}") from None
    if not steps:
        missing = "" if path.exists() else "cannot be read: there is no such file, or it "
        raise DamagedFile(
            f"{path}: {missing}holds no committed step, so there is nothing to compare"
        )
    return steps


def _read_outcome(path: Path) -> str:
    try:
        return parse(path.read_bytes(), _Summary, str(path)).outcome
    except FileNotFoundError:
        return "no summary"
    except OSError as error:
        raise DamagedFile(f"{path}: cannot be read: {error}") from None
