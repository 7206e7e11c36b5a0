"""The checks of the minimum and maximum number of replicas to which a job may be scaled."""

from __future__ import annotations

from collections.abc import Iterator

from everstep.elastic.config.cluster import MAX_DEVICES
from everstep.trainer.config.sections import RunSettings


def why_fixed(config: RunSettings) -> str:
    """Return why the job's number of replicas cannot change, or "" if it can.

    The text is worded as part of a sentence.
    """
    if config.megatron.modules:
        return "each module of its MIMO model has its own number of replicas"
    return config.megatron.why_not.fewer_replicas or ""


def range_problems(config: RunSettings) -> Iterator[str]:
    """Yield the problems with parallel.min_replicas and parallel.max_replicas."""
    parallel = config.parallel
    first = parallel.replicas
    most = parallel.most_replicas
    if parallel.min_replicas > first:
        yield (
            f"parallel.min_replicas: {parallel.min_replicas} is more than the {first} replicas "
            f"that the job starts with. Set it to {first} or less."
        )
    if most < first:
        yield (
            f"parallel.max_replicas: {most} is less than the {first} replicas that the job starts "
            f"with. Set it to {first} or more, or remove it."
        )
    elif most > first:
        yield from (f"parallel.max_replicas: {problem}" for problem in _growth_problems(config))


def _growth_problems(config: RunSettings) -> Iterator[str]:
    parallel = config.parallel
    train = config.train
    most = config.parallel.most_replicas
    together = config.megatron.replicas_together
    context = config.megatron.context
    pieces = train.global_batch_size // train.micro_batch_size
    if why := why_fixed(config):
        yield f"The job cannot change its number of replicas: {why}. Remove the setting."
    elif most > (limit := pieces * context // together * together):
        yield (
            f"The {pieces} microbatches of a step are too few for {most} replicas. Set it to "
            f"{limit} or less."
        )
    elif most % together:
        yield (
            f"{most} is not a multiple of the {together} replicas that the job's context-parallel, "
            f"expert-parallel or optimizer groups span. Set it to {most + -most % together}."
        )
    elif (devices := most * parallel.tensor * parallel.pipeline) > MAX_DEVICES:
        yield (
            f"{most:,} replicas need {devices:,} devices, but a job may have at most "
            f"{MAX_DEVICES:,}."
        )
