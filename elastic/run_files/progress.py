"""How training is doing, by its newest steps: speed, time left, losses, and who is slow.

Pure. The live view, the log, status and the report all show these figures.
"""

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from statistics import fmean, median, mode

import msgspec

from everstep.elastic.run_files.speed import speed_of, training_seconds
from everstep.elastic.run_files.time_breakdown import StepLine

WINDOW = 50


class Progress(msgspec.Struct, frozen=True):
    """The figures at `step`, from 0, of a job of `steps`. What is not known is None.

    `valid_loss` is the newest one, of `valid_step`. The others that are not of one step are of the
    last ones of the newest generation: the rates are those of `elastic.run_files.speed`, and
    `seconds_left` includes validation. `data_share` of their time training waited for data.
    `slowest_replica` computed longest in `slowest_share` of them, and then `slowest_ratio` times as
    long as the others.
    """

    step: int
    steps: int | None
    loss: float | None
    grad_norm: float | None
    learning_rate: float | None
    valid_loss: float | None
    valid_step: int | None
    tokens_per_second: float | None
    seconds_left: float | None
    data_share: float | None
    slowest_replica: int | None
    slowest_share: float | None
    slowest_ratio: float | None
    tokens_per_second_per_gpu: float | None = None
    tflops_per_gpu: float | None = None
    mfu: float | None = None
    peak_memory_bytes: int | None = None


@dataclass(slots=True)
class RecentSteps:
    """The last `WINDOW` lines of steps, and as many with validation."""

    _lines: deque[StepLine] = field(default_factory=lambda: deque(maxlen=WINDOW))
    _validated: list[StepLine] = field(default_factory=list)

    def add(self, lines: Sequence[StepLine]) -> None:
        """Take a line, or a batch of them (`RunReader.batches`). Steps may be taken again."""
        first = lines[0]
        while self._validated and self._validated[-1]["step"] >= first["step"]:
            self._validated.pop()
        if first.get("valid_loss") is not None or first.get("valid_seconds"):
            self._validated = [*self._validated[1 - WINDOW :], first]
        self._lines.extend(lines)

    def progress(self, steps: int | None) -> Progress | None:
        """The figures of a job of so many steps; None before its first. Any thread may ask."""
        lines, validated = list(self._lines), self._validated[-2:] or [{}]
        if not lines:
            return None
        last, valid = lines[-1], validated[-1]
        # The first step of a generation has the recovery in it, and cold caches.
        lines = [each for each in lines if each.get("generation") == last.get("generation")][1:]
        seconds = fmean([training_seconds(each) for each in lines] or [0])
        between = valid.get("step", 0) - validated[0].get("step", 0)
        pace = seconds + (valid.get("valid_seconds", 0.0) / between if between else 0.0)
        slowest = [each["slowest"] for each in lines if each.get("slowest")]
        replica = mode(who for who, _ in slowest) if slowest else None
        ratios = [ratio for who, ratio in slowest if who == replica]
        is_timed = seconds > 0
        return Progress(
            step=last["step"],
            steps=steps,
            loss=last["loss"],
            grad_norm=last.get("grad_norm"),
            learning_rate=last.get("learning_rate"),
            valid_loss=valid.get("valid_loss"),
            valid_step=valid.get("step"),
            **speed_of(lines)._asdict(),
            peak_memory_bytes=last.get("peak_memory_bytes"),
            seconds_left=max(0, steps - 1 - last["step"]) * pace if steps and is_timed else None,
            data_share=(
                fmean(each.get("data_seconds", 0.0) for each in lines) / seconds
                if is_timed
                else None
            ),
            slowest_replica=replica,
            slowest_share=len(ratios) / len(slowest) if slowest else None,
            slowest_ratio=median(ratios) if slowest else None,
        )
