"""The training stages of a run (`train.stages`), each with all of its settings resolved.

The stage is a function of the step, so entering a stage needs no restart and no message, and a
rollback to an earlier stage has nothing to undo. These are not pipeline stages.
`trainer.config.schedule` resolves their learning rates, and `trainer.own_loop.data.samples` their
data. All functions are pure.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import lru_cache
from itertools import groupby
from operator import itemgetter

from everstep.elastic.config.base import MAX_STEPS
from everstep.elastic.protocol.data_order import data_step
from everstep.ntp.layout.ranges import Range
from everstep.trainer.config.data import BlendPart
from everstep.trainer.config.train import StageConfig, TrainConfig


@dataclass(frozen=True, slots=True)
class TrainingStage:
    """The settings that a job trains with from `first_step` until the next stage begins."""

    number: int
    """The stage's number: 0 for the job's own settings, and n for the n-th of `train.stages`."""
    first_step: int
    train: TrainConfig
    """The job's settings with this stage's sequence length and batch size, and without stages."""
    blend: tuple[BlendPart, ...] = ()
    """The stage's data sets, or () if it uses those of the `data` section."""
    rotary_base: int | None = None
    """The stage's RoPE base, or None if it uses the model's."""
    samples_before: int = 0
    tokens_before: int = 0
    """The number of tokens in all earlier stages, including tokens without a loss."""

    def computes_like(self, other: TrainingStage) -> bool:
        """Return whether two stages differ only in their learning rates."""
        ours, theirs = (
            (e.train.seq_length, e.train.global_batch_size, e.blend, e.rotary_base)
            for e in (self, other)
        )
        return ours == theirs

    def samples_until(self, step: int) -> int:
        """Return the number of samples before `step`, assuming that this stage lasts until then."""
        own = _ramped(self.train, step) - _ramped(self.train, self.first_step)
        return self.samples_before + own

    def tokens_until(self, step: int) -> int:
        """Return the number of tokens before `step`, assuming that this stage lasts until then."""
        own = self.samples_until(step) - self.samples_before
        return self.tokens_before + own * self.train.seq_length


def stages_of(train: TrainConfig) -> tuple[TrainingStage, ...]:
    """Return all training stages of a job. The first has the settings that the job starts with."""
    return _stages(train) if train.stages else (TrainingStage(0, 0, train),)


def stage_at(train: TrainConfig, step: int) -> TrainingStage:
    """Return the training stage that a step belongs to."""
    return next(stage for stage in reversed(stages_of(train)) if stage.first_step <= max(0, step))


def with_ends(train: TrainConfig) -> Iterator[tuple[TrainingStage, int]]:
    """Yield each stage that begins within `train.steps`, with the first step after it."""
    stages = [stage for stage in stages_of(train) if stage.first_step < train.steps]
    return zip(stages, [*(stage.first_step for stage in stages[1:]), train.steps], strict=True)


def largest_batch(train: TrainConfig) -> int:
    """Return the largest global batch size of any stage."""
    return max(stage.train.global_batch_size for stage in stages_of(train))


def data_order(train: TrainConfig) -> list[object]:
    """Return a value for detecting whether an update changes which samples a step reads.

    It lists the data blend, sequence length, batch size and batch size ramp at each step where one
    of them changes.
    """
    stages = ((e.first_step, e.blend, e.train) for e in stages_of(train))
    found = [
        (n, (blend, e.seq_length, e.global_batch_size, e.batch_ramp)) for n, blend, e in stages
    ]
    return [next(alike) for _, alike in groupby(found, itemgetter(1))]


def in_data_steps(train: TrainConfig, left_out: tuple[Range, ...]) -> TrainConfig:
    """Return `train` with the start of each training stage given as a global batch index.

    A step's number and the index of its batch differ once batches have been skipped
    (`protocol.data_order`). A stage still begins at the step that the user named. Batches that are
    skipped right at a stage's start belong to that stage.
    """
    if not (train.stages and left_out):
        return train
    firsts = (data_step(stage.first_step - 1, left_out) + 1 for stage in stages_of(train)[1:])
    moved = (
        given.model_copy(update={"from_step": first, "from_tokens": None})
        for given, first in zip(train.stages, firsts, strict=True)
    )
    return train.model_copy(update={"stages": tuple(moved)})


@lru_cache(16)
def _stages(train: TrainConfig) -> tuple[TrainingStage, ...]:
    stages = [TrainingStage(0, 0, train.model_copy(update={"stages": ()}))]
    for given in train.stages:
        stages.append(_following(stages[-1], given))
    return tuple(stages)


def _following(before: TrainingStage, given: StageConfig) -> TrainingStage:
    first = given.from_step or bisect_left(
        range(MAX_STEPS), given.from_tokens or 0, before.first_step, key=before.tokens_until
    )
    changed = given.model_dump(include={"seq_length", "global_batch_size"}, exclude_none=True)
    if given.global_batch_size is not None:
        changed["batch_ramp"] = ()
    one = (BlendPart(path=given.path, weight=1),) if given.path else ()
    return replace(
        before,
        number=before.number + 1,
        first_step=first,
        train=before.train.model_copy(update=changed),
        blend=one or given.blend or before.blend,
        rotary_base=given.rotary_base or before.rotary_base,
        samples_before=before.samples_until(first),
        tokens_before=before.tokens_until(first),
    )


def _ramped(train: TrainConfig, step: int) -> int:
    """Return the number of samples before `step`, with `train.batch_ramp` but without stages."""
    samples = 0
    for part in train.batch_ramp:
        steps = min(step, part.steps)
        samples = samples + steps * part.samples
        step = step - steps
    return samples + step * train.global_batch_size
