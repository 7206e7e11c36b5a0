"""Compares the training settings of two jobs, and switches a run to new settings at a given step.

Jobs are compared by the values in effect at each step. A batch size ramp therefore equals a list of
training stages with the same batch sizes, and a longer WSD schedule equals a shorter one until the
shorter one decays. In all functions, `left_out` has the indexes of the global batches that the run
skips (`elastic.protocol.data_order`). All functions are pure.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator, Mapping
from fractions import Fraction
from functools import partial
from itertools import accumulate, pairwise
from math import isclose
from typing import Any, Final

from everstep.elastic.config.base import MAX_STEPS
from everstep.elastic.protocol.data_order import data_step
from everstep.ntp.layout.ranges import Range
from everstep.trainer.config.checks import problems_of
from everstep.trainer.config.data import BlendPart
from everstep.trainer.config.ramp import batch_size, samples_before
from everstep.trainer.config.run import RunConfig
from everstep.trainer.config.schedule import (
    StageSchedule,
    rates_of,
    schedule_at,
    schedule_of,
    stage_schedules,
)
from everstep.trainer.config.stages import in_data_steps, largest_batch, stage_at, stages_of
from everstep.trainer.config.train import SCHEDULE_SETTINGS, StageConfig, TrainConfig
from everstep.trainer.config.updated import value_of

DATA: Final = ("data.kind", "data.path", "data.blend")
STAGED: Final = (
    *DATA,
    "model.rotary_base",
    *("train.steps", "train.global_batch_size", "train.batch_ramp", "train.seq_length"),
    *(f"train.{name}" for name in (*SCHEDULE_SETTINGS, "stages")),
)
"""The settings that determine each step's data, batch, rotary base and learning rate."""
PROBES: Final = 8
"""To compare two smooth learning-rate curves, everstep samples them at this many intervals."""
DEFERRED: Final = (
    "the run has deferred samples to later steps (train.batch_tolerance), so its batch size and "
    "sequence length cannot change"
)

LeftOut = tuple[Range, ...]


def staged_settings(config: RunConfig) -> dict[str, Any]:
    """Return the JSON values of the settings that training stages can change (`STAGED`)."""
    return {name: value_of(config, name) for name in STAGED}


def with_staged(config: RunConfig, settings: Mapping[str, Any]) -> RunConfig:
    """Return the job with new values for settings that training stages can change (`STAGED`).

    Raises ValueError if a value is invalid in itself. `check_stages` checks whether the values are
    consistent with the rest of the job.
    """
    sections: dict[str, Any] = {}
    for name, value in settings.items():
        if name in STAGED and value != value_of(config, name):
            section, setting = name.split(".")
            sections.setdefault(section, getattr(config, section).model_dump())[setting] = value
    made = {name: getattr(config, name).model_validate(values) for name, values in sections.items()}
    return config.model_copy(update=made)


def check_stages(config: RunConfig) -> None:
    """Raise ValueError if a job's settings conflict after its training stages were changed."""
    if problems := problems_of(config):
        head = "The run keeps the settings of its earlier steps, which conflict with the new ones:"
        raise ValueError("\n  ".join([head, *problems]))


def blend_at(config: RunConfig, step: int) -> tuple[BlendPart, ...]:
    """Return the data sets that a step trains on, or () if the data has no path."""
    own = (BlendPart(path=config.data.path, weight=1),) if config.data.path else config.data.blend
    return stage_at(config.train, step).blend or own


def paths_of(config: RunConfig, steps: int = MAX_STEPS + 1) -> list[str]:
    """Return the data paths of the first `steps` steps, in the order of their first use."""
    firsts = (stage.first_step for stage in stages_of(config.train) if stage.first_step < steps)
    return list(dict.fromkeys(part.path for step in firsts for part in blend_at(config, step)))


def resizes(trained: TrainConfig, new: TrainConfig) -> bool:
    """Return whether the settings `new` change the batch size or sequence length of `trained`.

    Such a change is impossible once a run has shrunk a batch and deferred its remaining samples to
    later steps. The controller tracks those samples on the assumption that all global batches have
    the same size.
    """
    has_stage = any(stage.seq_length or stage.global_batch_size for stage in new.stages)
    return has_stage or largest_batch(new) != largest_batch(trained)


def tokens_before(train: TrainConfig, step: int) -> int:
    """Return the number of tokens in the steps before `step`."""
    return stage_at(train, step).tokens_until(step)


def first_step_in(stage: StageConfig, trained: TrainConfig, step: int) -> int:
    """Return the first step of a training stage, which may be given as a token count.

    Tokens are counted with the settings `trained`, which the run used before `step`. If the stage's
    start has not been reached yet, the result is at least `step`.
    """
    if stage.from_tokens is None:
        return stage.from_step or step
    return bisect_left(range(step), stage.from_tokens, key=partial(tokens_before, trained))


def first_difference(
    one: RunConfig, other: RunConfig, steps: range, left_out: LeftOut = ()
) -> int | None:
    """Return the first of `steps` that two jobs train differently, or None if there is none."""
    if not steps:
        return None
    found = _first_other_batch(one, other, steps, left_out), _first_other_rate(one, other, steps)
    return min((step for step in found if step is not None), default=None)


def from_step_on(
    trained: RunConfig, wanted: RunConfig, step: int, left_out: LeftOut = ()
) -> RunConfig:
    """Return a job that trains like `trained` before `step`, and like `wanted` from then on.

    All settings that training stages cannot change come from `wanted`. Raises ValueError if
    training stages cannot express the change.
    """
    if step <= 0:
        return wanted
    if trained.data.kind != wanted.data.kind:
        raise ValueError(
            f"data.kind: A training stage cannot change it from {trained.data.kind} to "
            f"{wanted.data.kind}. Set it back, or start a new run from these weights with "
            "checkpoint.initial."
        )
    given, wanted = wanted.train.stages, _counting_tokens_of(trained.train, wanted, step)
    stages = {
        first: settings for first, settings in _explicit(trained.train).items() if first < step
    }
    # The length of a schedule follows train.steps unless it is given.
    kept = staged_settings(trained) | {"train.decay_steps": trained.train.schedule_steps}
    kept["train.steps"] = wanted.train.steps
    past = with_staged(wanted, kept | {"train.stages": list(stages.values())})

    # A schedule that counts samples measures its lengths in batches of the first stage.
    unit = wanted.train.global_batch_size / trained.train.global_batch_size
    stages[step] = _new_stage(past, wanted, step, unit)
    stages |= {
        first: settings for first, settings in _explicit(wanted.train, unit).items() if first > step
    }
    for first, samples in _remaining_ramp(past.train, wanted.train, step, left_out):
        stages.setdefault(first, {})["global_batch_size"] = samples
    listed = {
        first: settings | {"from_step": first}
        for first, settings in sorted(stages.items())
        if settings
    }
    for entry, stage in zip(given, stages_of(wanted.train)[1:], strict=True):
        # Such a stage moves again if the batch size changes once more before it.
        if entry.from_tokens and stage.first_step > step:
            listed[stage.first_step] |= {"from_step": None, "from_tokens": entry.from_tokens}
    joined = with_staged(past, {"train.stages": list(listed.values())})
    check_stages(joined)
    return joined


def change_lines(
    before: RunConfig, after: RunConfig, step: int, left_out: LeftOut = ()
) -> list[str]:
    """Describe each training setting that `after` changes from `step` on, with both values."""
    borders = {_step_of(border, left_out) for border in _borders(before, after, left_out=left_out)}
    lines, shown = [], dict[str, str]()
    for first in sorted(
        {step, *(border for border in borders if step < border < after.train.steps)}
    ):
        old, new = (_shown_values(config, first, left_out) for config in (before, after))
        changed = {
            name: f"{old.get(name, 'unset')} -> {value}"
            for name, value in new.items()
            if old.get(name) != value
        }
        news = {name: change for name, change in changed.items() if shown.get(name) != change}
        lines += [f"from step {first}: {name} {change}" for name, change in news.items()]
        shown = changed
    rates = zip(rates_of(before.train, step), rates_of(after.train, step), strict=False)
    for group, (was, now) in enumerate(rates):
        if not _is_close(was, now):
            of = f" of parameter group {group}" if group else ""
            lines.append(f"in step {step}: the learning rate{of} is {now:.6g}, and not {was:.6g}")
    return lines


# Data, sequence length, batch size and rotary base change only where a stage or a ramp part begins.


def _values(config: RunConfig, step: int) -> dict[str, Any]:
    stage, blend = stage_at(config.train, step), blend_at(config, step)
    weights = [Fraction(repr(part.weight)) for part in blend]
    total = sum(weights)
    return {
        "blend": [(part.path, weight / total) for part, weight in zip(blend, weights, strict=True)],
        "seq_length": stage.train.seq_length,
        "global_batch_size": batch_size(config.train, step),
        "rotary_base": stage.rotary_base
        or (None if config.model.provider else config.model.rotary_base),
    }


def _by_data_steps(config: RunConfig, left_out: LeftOut) -> RunConfig:
    return config.model_copy(update={"train": in_data_steps(config.train, left_out)})


def _step_of(number: int, left_out: LeftOut) -> int:
    """Return the step that trains on global batch `number`, given the skipped batches `left_out`.

    If that batch is itself skipped, the result is the step of the next batch that is trained on.
    """
    return number - sum(max(0, min(skipped.stop, number) - skipped.start) for skipped in left_out)


def _ramp_borders(train: TrainConfig) -> Iterator[int]:
    return accumulate(part.steps for part in train.batch_ramp)


def _borders(*configs: RunConfig, left_out: LeftOut) -> set[int]:
    """Return the global batch numbers at which a training stage or a batch ramp segment begins."""
    trains = [in_data_steps(config.train, left_out) for config in configs]
    firsts = {stage.first_step for train in trains for stage in stages_of(train)}
    return firsts.union(*map(_ramp_borders, trains))


def _first_other_batch(
    one: RunConfig, other: RunConfig, steps: range, left_out: LeftOut
) -> int | None:
    # The size of a skipped batch counts too, because it decides where the next batch begins.
    start, stop = (data_step(step - 1, left_out) + 1 for step in (steps.start, steps.stop))
    borders = _borders(one, other, left_out=left_out)
    one, other = _by_data_steps(one, left_out), _by_data_steps(other, left_out)
    for number in sorted({start, *(border for border in borders if start < border < stop)}):
        if _values(one, number) != _values(other, number):
            return _step_of(number, left_out)
    return None


# Learning rates.


def _is_close(one: float, other: float) -> bool:
    """Return whether two learning rates are equal, up to the rounding of a computed default."""
    return isclose(one, other, rel_tol=1e-12)


def _corners(train: TrainConfig) -> Iterator[int]:
    """Yield the breakpoints of the LR schedule: steps between which the curve is smooth."""
    for stage, (origin, rates) in zip(stages_of(train), stage_schedules(train), strict=True):
        yield stage.first_step
        schedule = schedule_of(rates)
        total = schedule.total_steps
        for count in (schedule.warmup_steps, total - schedule.end_steps, total):
            step = origin + int(count)
            if rates.schedule_by_samples:
                samples = count * train.global_batch_size
                step = bisect_left(range(MAX_STEPS), samples, key=partial(samples_before, train))
            yield from (step - 1, step, step + 1)


def _first_other_rate(one: RunConfig, other: RunConfig, steps: range) -> int | None:
    def differs(step: int) -> bool:
        return not all(map(_is_close, rates_of(one.train, step), rates_of(other.train, step)))

    corners = {*_corners(one.train), *_corners(other.train)}
    cuts = sorted({steps.start, steps.stop, *(corner for corner in corners if corner in steps)})
    for start, stop in pairwise(cuts):
        for probe in sorted({start + (stop - 1 - start) * n // PROBES for n in range(PROBES + 1)}):
            if differs(probe):
                return bisect_left(range(probe), True, start, key=differs)
    return None


def _schedule_settings(schedule: StageSchedule, unit: float = 1) -> dict[str, Any]:
    """Return the training stage settings for an LR schedule, with all defaults explicit."""
    origin, rates = schedule
    unit = unit if rates.schedule_by_samples else 1
    return {
        "learning_rate": rates.learning_rate,
        "min_learning_rate": rates.last_learning_rate,
        "warmup_steps": rates.warmup_steps * unit,
        "decay_steps": rates.schedule_steps * unit,
        "lr_decay_style": rates.lr_decay_style,
        "lr_wsd_decay_steps": rates.wsd_steps * unit,
        "lr_wsd_decay_style": rates.lr_wsd_decay_style,
        "schedule_from_step": origin,
    }


def _in_use(settings: dict[str, Any]) -> dict[str, Any]:
    """Return only the learning-rate schedule settings that the chosen decay style uses."""
    style = settings["lr_decay_style"]
    idle = set() if style == "WSD" else {"lr_wsd_decay_steps", "lr_wsd_decay_style"}
    if style == "constant":
        idle |= {"min_learning_rate", "decay_steps"}
    return {name: value for name, value in settings.items() if name not in idle}


# Helpers of `from_step_on`.


def _explicit(train: TrainConfig, unit: float = 1) -> dict[int, dict[str, Any]]:
    """Map the first step of each entry in `train.stages` to that training stage's settings.

    A stage that changes the learning-rate schedule gets all schedule settings, with defaults filled
    in.
    """
    found = {}
    resolved = zip(train.stages, stages_of(train)[1:], stage_schedules(train)[1:], strict=True)
    for given, stage, schedule in resolved:
        settings = given.model_dump(exclude={"from_tokens"}) | {"from_step": stage.first_step}
        if given.names_schedule:
            settings |= _schedule_settings(schedule, unit)
        found[stage.first_step] = settings
    return found


def _counting_tokens_of(trained: TrainConfig, wanted: RunConfig, step: int) -> RunConfig:
    """Correct the start of each training stage that begins at a token count (`from_tokens`).

    `wanted` is the new configuration. The steps before `step` ran with the old settings `trained`,
    so they may have consumed more or fewer tokens than `wanted` implies. The corrected stages begin
    when the run has really consumed their `from_tokens`.
    """

    def with_stages(stages: list[StageConfig]) -> TrainConfig:
        return wanted.train.model_copy(update={"stages": tuple(stages)})

    done, stages = tokens_before(trained, step), list[StageConfig]()
    for given in wanted.train.stages:
        moved: dict[str, int | None] = {}
        if given.from_tokens and given.from_tokens <= done:
            moved = {"from_step": first_step_in(given, trained, step), "from_tokens": None}
        elif given.from_tokens:
            counted = tokens_before(with_stages(stages), step)
            moved = {"from_tokens": given.from_tokens - done + counted}
        stages.append(given.model_copy(update=moved))
    return wanted.model_copy(update={"train": with_stages(stages)})


def _new_stage(past: RunConfig, wanted: RunConfig, step: int, unit: float) -> dict[str, Any]:
    """Return the settings of a new training stage that begins at `step`, except its batch size."""
    old, new = _values(past, step), _values(wanted, step)
    stage = {name: new[name] for name in ("seq_length", "rotary_base") if new[name] != old[name]}
    if None in stage.values():
        raise ValueError(
            f"The run trains with rotary_base {old['rotary_base']}, but the job does not set one. "
            f"List a stage from step {step} with the rotary_base that you want."
        )
    if old["blend"] != new["blend"]:
        blend = blend_at(wanted, step)
        stage |= {"blend": blend} if len(blend) > 1 else {"path": blend[0].path}
    schedule = _schedule_settings(schedule_at(wanted.train, step), unit)
    if _in_use(schedule) != _in_use(_schedule_settings(schedule_at(past.train, step))):
        stage |= schedule
    return stage


def _remaining_ramp(
    past: TrainConfig, wanted: TrainConfig, step: int, left_out: LeftOut
) -> Iterator[tuple[int, int]]:
    """Yield (first step, batch size) for the rest of the batch size ramp in the settings `wanted`.

    The ramp ends at the first training stage that sets a batch size. Nothing is yielded if the old
    settings `past` give the same batch sizes from `step` on.
    """
    old, new = stage_at(past, step).train, stage_at(wanted, step).train
    later = (stage for stage in stages_of(wanted) if stage.first_step > step)
    end = next((stage.first_step for stage in later if not stage.train.batch_ramp), MAX_STEPS)
    borders = {
        _step_of(border, left_out) for train in (old, new) for border in _ramp_borders(train)
    }
    firsts = sorted({step, *(border for border in borders if step < border)})
    was, now = ([batch_size(e, data_step(first, left_out)) for first in firsts] for e in (old, new))
    if was != now:
        for first, samples, before in zip(firsts, now, [0, *now], strict=False):
            if samples != before and first < end:
                yield first, samples


def _shown_values(config: RunConfig, step: int, left_out: LeftOut) -> dict[str, str]:
    values = _values(_by_data_steps(config, left_out), data_step(step, left_out))
    blend = values.pop("blend")
    parts = (f"{path} {float(100 * share):.6g}%" for path, share in blend)
    values["data"] = blend[0][0] if len(blend) == 1 else f"[{', '.join(parts)}]"
    values |= _in_use(_schedule_settings(schedule_at(config.train, step)))
    return {n: f"{v:.10g}" if isinstance(v, float) else str(v) for n, v in values.items()}
