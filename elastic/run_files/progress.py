"""Training progress over the latest steps: throughput, time left and losses.

The live view, the log, status and the report all show these values. The module does no I/O.
"""

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from math import inf
from statistics import fmean
from typing import Self

import msgspec

from everstep.elastic.protocol.journal.notices import TrainedNotice
from everstep.elastic.run_files.speed import speed_of, training_seconds
from everstep.elastic.run_files.time_breakdown import StepLine

WINDOW = 50


class Progress(msgspec.Struct, frozen=True):
    """The training progress, such as loss, throughput and time left. Unknown values are None.

    `step` counts from 0, and `steps` is the total. Rates cover the recent steps under
    the latest plan. `elastic.run_files.speed` defines the rates.
    """

    step: int
    steps: int | None
    loss: float | None
    grad_norm: float | None
    learning_rate: float | None
    valid_loss: float | None
    """The latest validation loss, which was measured after `valid_step`, or at -1 before any."""
    valid_step: int | None
    tokens_per_second: float | None
    seconds_left: float | None
    """The estimated time until the last step, including validation."""
    tokens_per_second_per_gpu: float | None = None
    tflops_per_gpu: float | None = None
    mfu: float | None = None
    peak_memory_bytes: int | None = None

    def up_to(self, trained: TrainedNotice | None) -> Self:
        """Return the progress as of a later step that is not committed yet, if there is one."""
        if trained is None or trained.step <= self.step:
            return self
        last = (self.steps or 0) - 1
        left = self.seconds_left
        return msgspec.structs.replace(
            self,
            step=trained.step,
            loss=trained.loss,
            grad_norm=trained.grad_norm,
            learning_rate=trained.learning_rate,
            seconds_left=left and left * max(0, last - trained.step) / (last - self.step),
        )


@dataclass(slots=True)
class RecentSteps:
    """The last `WINDOW` lines of steps.jsonl, and the last `WINDOW` that include validation."""

    _lines: deque[StepLine] = field(default_factory=lambda: deque(maxlen=WINDOW))
    _validated: list[tuple[int, StepLine]] = field(default_factory=list)
    """The step that each validation has followed, and the next step's line, which records it."""

    def add(self, lines: Sequence[StepLine]) -> None:
        """Add consecutive lines of steps.jsonl. After a rollback, they may repeat earlier steps."""
        first = lines[0]
        while self._validated and self._validated[-1][1]["step"] >= first["step"]:
            self._validated.pop()
        if first.get("valid_loss") is not None or first.get("valid_seconds"):
            # Megatron does not validate after an iteration that it skips.
            before = min(first["step"] - 1, self._lines[-1]["step"] if self._lines else inf)
            self._validated = [*self._validated[1 - WINDOW :], (int(before), first)]
        self._lines.extend(lines)

    def progress(self, steps: int | None) -> Progress | None:
        """Return the progress toward `steps`, or None before the first step. Thread-safe."""
        lines = list(self._lines)
        validated: Sequence[tuple[int | None, StepLine]] = self._validated[-2:] or [(None, {})]
        if not lines:
            return None
        last = lines[-1]
        valid_step, valid = validated[-1]
        # The first step of a generation includes the recovery, and runs with cold caches.
        lines = [line for line in lines if line.get("generation") == last.get("generation")][1:]
        seconds = fmean([training_seconds(line) for line in lines] or [0])
        between = valid.get("step", 0) - validated[0][1].get("step", 0)
        per_step = seconds + (valid.get("valid_seconds", 0.0) / between if between else 0.0)
        is_timed = seconds > 0
        return Progress(
            step=last["step"],
            steps=steps,
            loss=last["loss"],
            grad_norm=last.get("grad_norm"),
            learning_rate=last.get("learning_rate"),
            valid_loss=valid.get("valid_loss"),
            valid_step=valid_step,
            **speed_of(lines)._asdict(),
            peak_memory_bytes=last.get("peak_memory_bytes"),
            seconds_left=max(0, steps - 1 - last["step"]) * per_step
            if steps and is_timed
            else None,
        )
