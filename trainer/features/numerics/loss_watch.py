"""Compares each step with the loss curve so far, and brings that reading to all ranks.

Only the last rank has the curve. A vote carries its readings, together with the steps' metrics.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from everstep.elastic.protocol.messages import StepDone, StepMetrics
from everstep.trainer.base.assignment import RankContext
from everstep.trainer.features.numerics import loss_history
from everstep.trainer.features.numerics.judging.loss_curve import LossCurve, Point, Reading

Results = dict[int, tuple[StepMetrics, Reading]]
_RESULTS: Final = msgspec.msgpack.Decoder(Results)


def readings_in(encoded: bytes) -> list[Reading]:
    """Return the readings of the steps in a vote's metrics, oldest first."""
    return [reading for _, reading in _RESULTS.decode(encoded).values()]


class LossWatch:
    """A rank's view of the loss curve. One thread must call `judged` and `follow_settings`."""

    def __init__(self, assignment: RankContext) -> None:
        self._assignment = assignment
        self._has_curve = assignment.rank == assignment.world_size - 1
        self._curve = self._new_curve()
        self._unsent: dict[int, Reading] = {}
        self.newest: Reading | None = None
        """The latest reading that a vote has brought. `spike_since` is of the same step."""
        self.spike_since: int | None = None

    def _new_curve(self) -> LossCurve:
        config = self._assignment.config
        rolls_back = config.rerun.on_correct_result == "rollback"
        return LossCurve(config.spike.model_copy(), rolls_back=rolls_back)

    def follow_settings(self) -> None:
        """Judge the steps from now on by the settings that an update has changed."""
        curve = self._new_curve()
        for point in self._curve.points:
            curve.add(*point)
        self._curve = curve

    def saved(self) -> dict[str, str]:
        """Return what a snapshot's values must hold for `restore`."""
        return loss_history.encode(self._curve) if self._has_curve else {}

    def restore(self, values: dict[str, Any], before: int) -> None:
        """Continue the previous ranks' curve `before` a step, given a snapshot's values or none."""
        if self._has_curve:
            loss_history.restore(self._curve, self._assignment, values, before)

    def judged(self, done: StepDone, *, has_loss: bool, may_overflow: bool) -> StepDone:
        """Add a step to the curve, and note in its report whether a spike lasts."""
        if not self._has_curve:
            return done
        metrics = done.step_metrics
        curve = self._curve
        point = Point(done.step, metrics.loss if has_loss else 0.0, metrics.grad_norm)
        is_sound = may_overflow or math.isfinite(point.loss + point.grad_norm)
        self._unsent[done.step] = curve.add(*point) if is_sound else curve.not_finite(point)
        return replace(done, step_metrics=replace(metrics, spike_since=curve.spike_since))

    def encode(self, steps: Iterable[StepDone]) -> bytes:
        """Return the metrics and readings of judged steps for a vote. Each step is sent once."""
        results = {it.step: (it.step_metrics, self._unsent.pop(it.step)) for it in steps}
        return msgspec.msgpack.encode(results)

    def receive(self, encoded: bytes) -> Results:
        """Return the steps in a vote's metrics that no earlier vote has brought."""
        news: Results = {}
        for step, (metrics, reading) in _RESULTS.decode(encoded).items():
            if self.newest is None or step > self.newest.point.step:
                news[step] = metrics, reading
                self.newest = reading
                self.spike_since = metrics.spike_since
        return news
