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

Megatron's log and TensorBoard have less (`trainer.views.curves`). If a side is one of these, the
iterations that both have are compared, and the result says what that leaves out.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from typing import Any

import msgspec
from rich.table import Table
from rich.text import Text

from everstep.elastic.config.differences import differing
from everstep.elastic.planning.explain import few
from everstep.elastic.run_files.earlier_run import read_config
from everstep.elastic.run_files.lines import DamagedFile, parse
from everstep.elastic.run_files.redaction import secrets_of_config, without_secrets
from everstep.health.formatting import counted, step_name
from everstep.trainer.views.curves.curve import UNNAMED, Curve
from everstep.trainer.views.curves.means import Loss, difference_at, loss_difference
from everstep.trainer.views.curves.sources import Step, is_run, read_curve, read_steps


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
    compared: str = ""
    """What was compared, if a side is a log or TensorBoard. These have no outcome or settings."""
    not_compared: tuple[str, ...] = ()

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


class _Summary(msgspec.Struct, frozen=True):
    outcome: str


def compare(a: Path, b: Path, tolerance: float) -> Comparison:
    """Compare two runs, logs or TensorBoard folders. Raises ValueError if that is impossible."""
    if is_run(a) and is_run(b):
        return compare_runs(a, b, tolerance)
    _check(tolerance)
    return compare_curves(read_curve(a), read_curve(b), tolerance)


def compare_runs(a: Path, b: Path, tolerance: float) -> Comparison:
    """Compare two run directories. Losses at most `tolerance` apart count as equal.

    Raises DamagedFile if a file is missing, is damaged or has no committed step. Raises ValueError
    if the tolerance is negative or NaN.
    """
    _check(tolerance)
    steps_a = read_steps(a / "steps.jsonl")
    steps_b = read_steps(b / "steps.jsonl")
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
    losses = {step: loss_difference(x.loss, y.loss) for step, (x, y) in pairs.items()}
    return Comparison(
        tolerance=tolerance,
        steps_a=len(steps_a),
        steps_b=len(steps_b),
        first_missing_step=min(missing, default=None),
        **_loss_fields(losses, tolerance),
        first_sample_step=_first(same_samples),
        outcome_a=_read_outcome(a / "summary.json"),
        outcome_b=_read_outcome(b / "summary.json"),
        settings=_differing_settings(config_a, config_b) if config_a and config_b else None,
        first_batch_step=_first(same_batch),
        from_step=from_step,
    )


def compare_curves(a: Curve, b: Curve, tolerance: float) -> Comparison:
    """Compare the iterations that two curves share. Raises ValueError if there is nothing to."""
    common = [iteration for iteration in a.readings if iteration in b.readings]
    pairs = _loss_pairs(a, b)
    losses: dict[int, float] = {}
    for before, iteration in pairwise([0, *common]):
        for x, y in pairs:
            found = difference_at(x, y, iteration, before + 1)
            # The largest difference counts, and NaN is the largest.
            if found is not None and (math.isnan(found) or found > losses.get(iteration - 1, -1)):
                losses[iteration - 1] = found
    if not losses:
        raise ValueError(_why_incomparable(a, b, has_common=bool(common)))
    counts = {it - 1: (a.readings[it].consumed, b.readings[it].consumed) for it in common}
    same_samples = {step: x == y for step, (x, y) in counts.items() if None not in (x, y)}
    ends = max(a.readings), max(b.readings)
    # A curve has its last reading up to an interval before the end of its job.
    due = min(end + curve.interval for end, curve in zip(ends, (a, b), strict=True))
    starts = min(a.readings), min(b.readings)
    names = ", ".join(x.name or y.name for x, y in pairs)
    precision = ", to a log's 7 digits" if a.is_log or b.is_log else ""
    interval = max(curve.interval if curve.is_log else 1 for curve in (a, b))
    precision += f" and as means of {interval} iterations" if interval > 1 else ""
    return Comparison(
        tolerance=tolerance,
        steps_a=ends[0],
        steps_b=ends[1],
        first_missing_step=due - 1 if due <= max(ends) else None,
        **_loss_fields(losses, tolerance),
        first_sample_step=_first(same_samples),
        outcome_a="",
        outcome_b="",
        settings=None,
        from_step=common[0] - 1
        if max(starts) - min(starts) >= max(a.interval, b.interval)
        else None,
        compared=f"{names} at {counted(len(losses), 'iteration')}{precision}",
        not_compared=(
            *_iterations_left_out(a, b, common, losses),
            *_losses_left_out(a, b, pairs),
            "which samples were used, beyond their number" if same_samples else "the samples",
            "the settings and the outcome",
        ),
    )


def _loss_pairs(a: Curve, b: Curve) -> list[tuple[Loss, Loss]]:
    """Pair the losses by name. That of a run's main loss follows from the other curve."""
    names = [(name, name) for name in a.names if name in b.names]
    for run, other in (a, b), (b, a):
        rest = [name for name in (other.main, *other.names) if name not in run.names]
        if UNNAMED in run.names and rest:
            names.insert(0, (UNNAMED, rest[0]) if run is a else (rest[0], UNNAMED))
    if not names:
        raise ValueError(
            f"One side has the losses {', '.join(few(a.names))} and the other "
            f"{', '.join(few(b.names))}, so there is nothing to compare."
        )
    return [(Loss(a, ours), Loss(b, theirs)) for ours, theirs in names]


def _why_incomparable(a: Curve, b: Curve, *, has_common: bool) -> str:
    ours, theirs = (
        f"{min(it.readings)} to {max(it.readings)}, every {it.interval}" for it in (a, b)
    )
    sides = f"One side has the iterations {ours}, and the other {theirs}."
    if not has_common:
        return f"{sides} They share none, so there is nothing to compare."
    return (
        f"{sides} A log has means without the skipped iterations, and none of them can be computed "
        "from the other side. Compare two logs, or two TensorBoard folders."
    )


def _iterations_left_out(
    a: Curve, b: Curve, common: Sequence[int], losses: Mapping[int, float]
) -> Iterator[str]:
    if unknown := [str(iteration) for iteration in common if iteration - 1 not in losses]:
        yield (
            f"the loss at iteration {', '.join(few(unknown))} (only skipped iterations, a negative "
            "loss, or a mean of iterations that one side lacks)"
        )
    interval = math.lcm(a.interval, b.interval)
    gaps = ((x + 1, y - 1) for x, y in pairwise(common) if y - x > interval)
    end = max(*a.readings, *b.readings)
    lacking = [*gaps, *([(common[-1] + 1, end)] if end > common[-1] else [])]
    if ranges := [f"{x}-{y}" if y > x else str(x) for x, y in lacking]:
        noun = "iteration" if sum(y + 1 - x for x, y in lacking) == 1 else "iterations"
        yield f"{noun} {', '.join(few(ranges))}, which only one side has"
    if sparse := max((curve.interval for curve in (a, b) if not curve.is_log), default=1) - 1:
        yield f"{sparse} of every {sparse + 1} iterations, which TensorBoard lacks"


def _losses_left_out(a: Curve, b: Curve, pairs: Sequence[tuple[Loss, Loss]]) -> Iterator[str]:
    paired = {UNNAMED, *(loss.name for pair in pairs for loss in pair)}
    if names := [name for name in (*a.names, *b.names) if name not in paired]:
        yield f"{', '.join(few(names))}, which only one side has"


def _check(tolerance: float) -> None:
    if not tolerance >= 0:
        raise ValueError(f"The tolerance is {tolerance}, but it must be a number of at least 0.")


def _loss_fields(losses: Mapping[int, float], tolerance: float) -> dict[str, Any]:
    """Return the fields of a `Comparison` that follow from the difference at each step."""
    finite = {step: value for step, value in losses.items() if not math.isnan(value)}
    # max keeps the first of equal values, and the steps are in order.
    worst = max(finite, key=finite.__getitem__, default=None)
    return {
        "max_loss_difference": 0.0 if worst is None else finite[worst],
        "max_loss_step": worst,
        "first_loss_step": next((step for step, it in finite.items() if it > tolerance), None),
        "first_nan_step": min(losses.keys() - finite.keys(), default=None),
    }


def _spans(run: Path, steps: Mapping[int, Step], config: Any) -> dict[int, range]:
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
    table.add_row("last iteration" if found.compared else "committed iterations", counts, "yes")
    table.add_row(
        "consumed samples" if found.compared else "samples", _since(found.first_sample_step), "yes"
    )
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
        what = "NaN or a skipped update" if found.compared else "NaN"
        loss += f", {what} in only one run at {step_name(found.first_nan_step)}"
    table.add_row("loss", loss, "yes")
    if found.compared:
        table.add_row("compared", Text(found.compared), "")
        table.add_row("not compared", Text("\n".join(found.not_compared)), "")
        return table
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


def _read_outcome(path: Path) -> str:
    try:
        return parse(path.read_bytes(), _Summary, str(path)).outcome
    except FileNotFoundError:
        return "no summary"
    except OSError as error:
        raise DamagedFile(f"{path} cannot be read: {error}") from None
