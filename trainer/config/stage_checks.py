"""The checks of `train.stages`. Each problem names its stage, counted from 1, and the remedy."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import pairwise

from everstep.trainer.config.schedule import stage_schedules
from everstep.trainer.config.sections import RunSettings
from everstep.trainer.config.stages import TrainingStage, stages_of
from everstep.trainer.config.train import StageConfig


def stage_problems(config: RunSettings) -> Iterator[str]:
    """Yield the problems with a job's training stages."""
    train = config.train
    found = [(n, text) for n, given in enumerate(train.stages, 1) for text in _alone(config, given)]
    if train.stages and not found:
        for before, stage in pairwise(stages_of(train)):
            found += [(stage.number, text) for text in _in_order(config, before, stage)]
    for number, problem in found:
        yield f"train.stages, stage {number}: {problem}"


def _alone(config: RunSettings, given: StageConfig) -> Iterator[str]:
    kind = config.data.kind
    if config.on_megatron_loop:
        yield (
            "Megatron's loop has no training stages. Use `everstep update`, or the script's own "
            "flags."
        )
    if (given.from_step is None) == (given.from_tokens is None):
        yield "The stage must say when it begins. Set exactly one of from_step and from_tokens."
    if given.path and given.blend:
        yield (
            "The stage has both path and blend. Move the path into the blend, or remove one of "
            "them."
        )
    if len({part.path for part in given.blend}) < len(given.blend):
        yield "The blend lists a path twice. List it once, with the sum of its weights."
    if kind == "script":
        for name in ("path", "blend", "seq_length"):
            if getattr(given, name):
                yield (
                    f"The stage sets {name}, but the script's data set provides the samples. "
                    f"Remove {name}."
                )
    elif len(given.blend) > (kind == "text") and kind != "megatron":
        yield (
            f"The stage has a blend, but data.kind is {kind}. Tokenize the data with `everstep "
            "data build`, and set data.kind to megatron."
        )
    elif given.path and kind not in ("megatron", "text"):
        yield (
            f"The stage has a path, but data.kind is {kind}. Set data.path too, or remove the path."
        )
    if config.train.batch_tolerance and (given.seq_length or given.global_batch_size):
        yield (
            "The stage changes the sequence length or the batch size, so steps cannot defer "
            "samples. Set train.batch_tolerance to 0."
        )


def _in_order(config: RunSettings, before: TrainingStage, stage: TrainingStage) -> Iterator[str]:
    train = config.train
    parallel = config.parallel
    first = stage.first_step
    given = train.stages[stage.number - 1]
    if first <= before.first_step:
        begins = f"step {first}" if given.from_step else f"{given.from_tokens:,} tokens"
        yield (
            f"The stage begins at {begins}, but stage {before.number} begins at step "
            f"{before.first_step}, after {before.tokens_before:,} tokens. List the stages in the "
            "order of training."
        )
        return
    if (origin := given.schedule_from_step) is not None and origin > first:
        yield (
            f"schedule_from_step is {origin}, but the stage begins at step {first}. Set it to "
            f"{first} or less."
        )
        return
    groups = parallel.replicas // parallel.context
    # An earlier stage may have been trained with fewer replicas.
    is_last = stage.number == len(train.stages)
    if is_last and (batch := stage.train.global_batch_size) < groups:
        yield (
            f"global_batch_size is {batch}, which cannot give each of {groups} replicas a sample. "
            f"Set it to {groups} or more."
        )
    if (length := given.seq_length) is not None and length < parallel.context:
        yield (
            f"seq_length is {length}, which is less than parallel.context ({parallel.context}). "
            f"Set it to {parallel.context} or more."
        )
    if given.names_schedule:
        _, rates = stage_schedules(train)[stage.number]
        if given.min_learning_rate is not None and given.min_learning_rate > rates.learning_rate:
            yield (
                f"min_learning_rate is {given.min_learning_rate:g}, above the stage's peak of "
                f"{rates.learning_rate:g}. Lower it, or set learning_rate."
            )
        if rates.lr_decay_style == "WSD" and rates.wsd_steps > rates.schedule_steps:
            yield (
                f"lr_wsd_decay_steps is {rates.wsd_steps}, but its schedule has "
                f"{rates.schedule_steps} steps. Lower it, or set decay_steps."
            )
