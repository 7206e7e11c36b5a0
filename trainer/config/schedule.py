"""The learning rate, as a function of the step alone.

A stateful scheduler would have to be saved, restored and agreed on after each failure. Here the
learning rate is computed from the step and the settings, so a repeated step uses the same rate as
its first attempt, on every rank. The curves and names follow megatron-core's
OptimizerParamScheduler, which counts the first step as 1.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import NamedTuple

from everstep.trainer.config.ramp import batch_size, samples_before
from everstep.trainer.config.stages import stage_at, stages_of
from everstep.trainer.config.train import DecayStyle, EndStyle, TrainConfig


@dataclass(frozen=True, slots=True)
class Schedule:
    """A linear warm-up to the `peak`, followed by a decay to the `minimum` in `style`.

    The first step has peak / warmup_steps, because a rate of zero would waste it. Step warmup_steps
    - 1 has the peak. Step total_steps - 1 and all later steps have the minimum, unless the style is
    constant. A run that is no longer than its warm-up ends while the rate still rises. WSD
    (warm-up, stable, decay) keeps the peak until the last `end_steps`, which decay in `end_style`.

    If the schedule counts samples, as Megatron-LM's does, `sample` is the fraction of a step that
    one sample is. Without a warm-up, the inverse square root then falls from the first sample on.
    """

    peak: float
    minimum: float
    warmup_steps: float
    total_steps: float
    style: DecayStyle = "cosine"
    end_steps: float = 0
    end_style: EndStyle = "exponential"
    sample: float | None = None

    def rate(self, step: int) -> float:
        """Return the learning rate of `step`, counted from 0. Raises ValueError if negative."""
        if step < 0:
            raise ValueError(f"The step is {step}, but steps are counted from 0.")
        return self.at(step + 1)

    def at(self, number: float) -> float:
        """Return the learning rate when the scheduler's step count is `number`."""
        if self.warmup_steps and number <= self.warmup_steps:
            return self.peak * number / self.warmup_steps
        if self.style == "constant":
            return self.peak
        if number > self.total_steps or (number == self.total_steps and self.sample is None):
            return self.minimum
        if self.style == "inverse-square-root":
            least = self.sample or 1
            rate = self.peak * math.sqrt(max(self.warmup_steps, least) / max(number, least))
            return max(self.minimum, rate)
        return self.minimum + (self.peak - self.minimum) * self._height(number)

    def _height(self, number: float) -> float:
        """Return the learning rate on a scale from its minimum (0) to its peak (1)."""
        style = self.style if self.style in ("linear", "cosine") else self.end_style
        begin = self.warmup_steps if style == self.style else self.total_steps - self.end_steps
        if number <= begin:
            return 1.0
        progress = (number - begin) / (self.total_steps - begin)
        match style:
            case "linear":
                return 1.0 - progress
            case "cosine":
                return 0.5 * (1.0 + math.cos(math.pi * progress))
            case "exponential":
                return 2.0 * math.pow(0.5, progress) - 1.0
            case "minus_sqrt":
                return 1.0 - math.sqrt(progress)


def schedule_of(train: TrainConfig) -> Schedule:
    """Build the schedule that the `train` settings describe."""
    full = train.global_batch_size
    by_samples = train.schedule_by_samples

    def batches(steps: float) -> float:
        if not (by_samples and train.schedule_follows_ramp):
            return steps
        return (
            samples_before(train, int(steps)) + steps % 1 * batch_size(train, int(steps))
        ) / full

    total = batches(train.schedule_steps)
    end = train.wsd_steps
    if train.schedule_follows_ramp:
        end = total - batches(max(0, train.schedule_steps - end))
    return Schedule(
        peak=train.learning_rate,
        minimum=train.last_learning_rate,
        warmup_steps=batches(train.warmup_steps),
        total_steps=total,
        style=train.lr_decay_style,
        end_steps=end,
        end_style=train.lr_wsd_decay_style,
        sample=1 / full if by_samples and train.revision > 1 else None,
    )


class StageSchedule(NamedTuple):
    """The learning-rate schedule of a training stage: `rates`, counted from step `origin`."""

    origin: int
    rates: TrainConfig


def rates_of(train: TrainConfig, step: int, lag: int = 0) -> list[float]:
    """Return the base learning rate of a step, followed by the rate of each parameter group.

    The schedule runs `lag` samples behind the step count. These are samples that were deferred to
    later steps, or whose step was skipped after a gradient overflow.
    """
    return _rates(schedule_at(train, step), train, step, lag)


def schedule_at(train: TrainConfig, step: int) -> StageSchedule:
    """Return the schedule that applies to a step."""
    if not train.stages:
        return StageSchedule(0, train)
    return stage_schedules(train)[stage_at(train, step).number]


@lru_cache(16)
def stage_schedules(train: TrainConfig) -> tuple[StageSchedule, ...]:
    """Return the learning-rate schedule of each training stage, beginning with the initial one."""
    own, *later = stages_of(train)
    borders = [e.first_step for e in later if train.stages[e.number - 1].names_schedule]
    found = [StageSchedule(0, own.train)]
    for stage, given in zip(later, train.stages, strict=True):
        origin, rates = found[-1]
        first = stage.first_step
        named = given.schedule_settings
        if given.schedule_from_step is not None:
            origin = given.schedule_from_step
        elif named:
            origin = first
            end = min(e for e in (*borders, max(train.steps, first + 1)) if e > first)
            named = {
                "learning_rate": _rates(found[-1], train, first - 1, 0)[0],
                "min_learning_rate": None,
                "warmup_steps": 0,
                "decay_steps": end - first,
                "lr_wsd_decay_steps": None,
            } | named
        # Only the run's own schedule can be counted in samples.
        by_samples = {"schedule_by_samples": train.schedule_by_samples and not origin}
        found.append(StageSchedule(origin, rates.model_copy(update=named | by_samples)))
    return tuple(found)


def _rates(own: StageSchedule, train: TrainConfig, step: int, lag: int) -> list[float]:
    schedule = schedule_of(own.rates)
    full = train.global_batch_size
    number = step + 1 - (own.origin or lag / full)
    if own.rates.schedule_by_samples:
        number = (samples_before(train, step) - lag) / full
    # Groups of parameters keep their proportions to the job's rates in every stage.
    peaks = schedule.peak / train.learning_rate
    last = train.last_learning_rate
    groups = (
        replace(
            schedule,
            peak=group.learning_rate * peaks,
            minimum=group.min_learning_rate * (schedule.minimum / last if last else peaks),
        )
        for group in train.parameter_groups
    )
    return [curve.at(number) for curve in (schedule, *groups)]
