"""Works out where a run stands in its batch sizes and learning rates, from its manifest.

The frozen loop computed both from the step and from its training stages, which were ranges of steps
with settings of their own. Megatron stores counts of samples, and has one schedule.
"""

from __future__ import annotations

import math
from ast import literal_eval
from bisect import bisect_left
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any, Final

_RATES: Final = (
    *("learning_rate", "min_learning_rate", "warmup_steps", "decay_steps"),
    *("lr_decay_style", "lr_wsd_decay_steps", "lr_wsd_decay_style"),
)


@dataclass(frozen=True, slots=True)
class Stage:
    """A training stage. `train` has its settings, under their names in a job file's section."""

    train: Mapping[str, Any]
    first_step: int = 0
    origin: int = 0
    """The step from which the stage's schedule counts."""
    samples_before: int = 0
    tokens_before: int = 0

    def samples_until(self, step: int) -> int:
        """Return the number of samples before `step`, if the stage lasts until then."""
        return self.samples_before + self._ramped(step) - self._ramped(self.first_step)

    def tokens_until(self, step: int) -> int:
        """Return the number of tokens before `step`, if the stage lasts until then."""
        samples = self.samples_until(step) - self.samples_before
        return self.tokens_before + samples * int(self.train["seq_length"])

    @property
    def min_rate(self) -> float:
        """The learning rate at the end of the schedule."""
        given = self.train["min_learning_rate"]
        return float(self.train["learning_rate"] / 10 if given is None else given)

    @property
    def lengths(self) -> tuple[float, float, float]:
        """The steps of the warm-up, of the whole schedule, and of the final decay of WSD."""
        train = self.train
        total = train["decay_steps"] or train["steps"]
        return train["warmup_steps"], total, train["lr_wsd_decay_steps"] or max(1, int(total) // 10)

    def samples_in(self, steps: float) -> int:
        """Convert a length of the schedule to samples."""
        if not self.train.get("schedule_follows_ramp"):
            return round(steps * int(self.train["global_batch_size"]))
        before = self._ramped(int(steps))
        return round(before + steps % 1 * (self._ramped(int(steps) + 1) - before))

    def rate(self, step: int) -> float:
        """Return the learning rate of `step`."""
        number: float = step + 1 - self.origin
        if self.train.get("schedule_by_samples"):
            number = self.samples_until(step) / self.train["global_batch_size"]
        peak = float(self.train["learning_rate"])
        style = self.train["lr_decay_style"]
        begin, total, last = self.lengths
        if begin and number <= begin:
            return peak * number / begin
        if style == "WSD":
            style, begin = self.train["lr_wsd_decay_style"], total - last
        if style == "constant" or number <= begin:
            return peak
        if number >= total:
            return self.min_rate
        if style == "inverse-square-root":
            return max(self.min_rate, peak * math.sqrt(max(begin, 1) / number))
        done = (number - begin) / (total - begin)
        heights = {
            "linear": 1 - done,
            "cosine": (1 + math.cos(math.pi * done)) / 2,
            "exponential": 2 * math.pow(0.5, done) - 1,
            "minus_sqrt": 1 - math.sqrt(done),
        }
        return self.min_rate + (peak - self.min_rate) * heights[style]

    def _ramped(self, step: int) -> int:
        samples = 0
        for part in self.train["batch_ramp"]:
            steps = min(step, part["steps"])
            samples += steps * part["samples"]
            step -= steps
        return samples + step * int(self.train["global_batch_size"])


def stages_of(settings: Mapping[str, Any]) -> list[Stage]:
    """Return the training stages in a manifest's settings, beginning with the job's own."""
    # The record of the stages is newer than the other settings, if the job was updated.
    stored = {**settings, **settings.get("stages", {}).get("trained", {})}
    train = {name[6:]: value for name, value in stored.items() if name.startswith("train.")}
    # The first releases stored no length of a run whose learning rate was constant.
    train.setdefault("steps", 1)
    if not isinstance(ramp := train.get("batch_ramp"), list):
        train["batch_ramp"] = literal_eval(ramp or "[]")
    later = train.get("stages", [])
    stages = [Stage(train)]
    for given in later:
        stages.append(_following(stages[-1], given))
    new_rates = [n for n, given in enumerate(later, start=1) if _names_rates(given)]
    for number, given in enumerate(later, start=1):
        ends = [stages[n].first_step for n in new_rates if n > number]
        end = min([*ends, max(train["steps"], stages[number].first_step + 1)])
        stages[number] = _with_rates(stages[number], stages[number - 1], given, end)
    return stages


def _following(before: Stage, given: Mapping[str, Any]) -> Stage:
    first = given["from_step"] or bisect_left(
        range(10**12), given["from_tokens"], before.first_step, key=before.tokens_until
    )
    changed = _set_in(given, ("seq_length", "global_batch_size", "rotary_base"))
    if "global_batch_size" in changed:
        changed["batch_ramp"] = []
    train = {**before.train, **changed}
    return Stage(train, first, 0, before.samples_until(first), before.tokens_until(first))


def _with_rates(stage: Stage, before: Stage, given: Mapping[str, Any], end: int) -> Stage:
    """Give a stage the schedule of the one before, or a new one that lasts until step `end`."""
    rates = {name: before.train[name] for name in _RATES}
    named = _set_in(given, _RATES)
    origin = before.origin
    if given["schedule_from_step"] is not None:
        origin = given["schedule_from_step"]
    elif named:
        origin = stage.first_step
        rates |= {"learning_rate": before.rate(origin - 1), "min_learning_rate": None}
        rates |= {"warmup_steps": 0, "decay_steps": end - origin, "lr_wsd_decay_steps": None}
    # Only the job's own schedule could count samples.
    unit = dict.fromkeys(("schedule_by_samples", "schedule_follows_ramp") if origin else ())
    return replace(stage, train={**stage.train, **rates, **named, **unit}, origin=origin)


def _names_rates(given: Mapping[str, Any]) -> bool:
    return bool(_set_in(given, (*_RATES, "schedule_from_step")))


def _set_in(given: Mapping[str, Any], names: tuple[str, ...]) -> dict[str, Any]:
    return {name: given[name] for name in names if given[name] is not None}
