"""The checks of the range of replicas within which a running job may be scaled."""

from __future__ import annotations

from collections.abc import Iterator

from everstep.elastic.config.cluster import MOST_DEVICES
from everstep.trainer.config.run import RunConfig


def why_fixed(config: RunConfig) -> str:
    """Why the job cannot change its size; empty if it can."""
    if config.megatron.modules:
        return "each module of its MIMO model has a number of its own"
    return config.megatron.why_not_fewer or ""


def range_problems(config: RunConfig) -> Iterator[str]:
    """What is wrong with parallel.min_replicas and parallel.max_replicas."""
    parallel = config.parallel
    first, most = parallel.replicas, parallel.most_replicas
    if parallel.min_replicas > first:
        yield (
            f"parallel.min_replicas: {parallel.min_replicas} are more than the {first} replicas "
            f"that the job starts with; set it to {first} or less"
        )
    if most < first:
        yield (
            f"parallel.max_replicas: {most} are fewer than the {first} replicas that the job "
            f"starts with; set it to {first} or more, or leave it out"
        )
    elif most > first:
        yield from (f"parallel.max_replicas: {each}" for each in _growth_problems(config))


def _growth_problems(config: RunConfig) -> Iterator[str]:
    parallel, train, most = config.parallel, config.train, config.parallel.most_replicas
    together, context = parallel.ep_group, parallel.context
    pieces, what = train.global_batch_size, "samples"
    if config.on_megatron_loop:
        together, context = config.megatron.replicas_together, config.megatron.context
        pieces, what = pieces // train.micro_batch_size, "microbatches"
    is_one_ep_group = parallel.shares_experts and parallel.ep_group == parallel.replicas
    if why := why_fixed(config):
        yield f"the job cannot change its number of replicas: {why}; leave the setting out"
    elif most > (limit := pieces * context // together * together):
        yield f"the {pieces} {what} of a step are too few for {most}; set it to {limit} or less"
    elif most % together:
        yield (
            f"{most} is no multiple of the {together} replicas that its context-parallel, "
            f"expert-parallel or optimizer groups span; set it to {most + -most % together}"
        )
    elif (devices := most * parallel.tensor * parallel.pipeline) > MOST_DEVICES:
        yield f"{most:,} replicas are {devices:,} devices; a job may have up to {MOST_DEVICES:,}"
    elif is_one_ep_group and train.optimizer_mirrors:
        yield (
            "a job with one expert-parallel group mirrors its experts within that, and cannot "
            f"grow; start it with {2 * together} replicas, or set train.optimizer_mirrors to 0"
        )
