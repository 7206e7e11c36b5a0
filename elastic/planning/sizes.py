"""The sizes that a job can be scaled to, and the nodes that each size needs. Pure.

The size of a job is its number of replicas when no GPU is missing. A failure does not change the
size. A job that lacks some of its replicas is degraded, but a job that was scaled down is not.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

from everstep.elastic.planning.costs.memory import whole_memory_problem
from everstep.elastic.planning.shape.job_shape import JobShape, ReplicaRange
from everstep.health.formatting import counted


def range_of(shape: JobShape, devices: int) -> ReplicaRange:
    """Return the numbers of replicas that a job on this number of GPUs can be scaled to.

    A job without a configured range can only be scaled down.
    """
    fewest = shape.megatron.fewest_replicas
    spares = max(0, devices - shape.workers)
    return shape.scaling or ReplicaRange(shape.replicas, fewest, shape.replicas, spares)


def size_problem(shape: JobShape, replicas: int) -> str:
    """Explain why the job cannot have this number of replicas and what to do, or return ""."""
    assert shape.scaling is not None
    limits = shape.scaling
    together = shape.megatron.replicas_together
    restart = "restart the job with"
    if replicas == limits.first:
        return ""
    if limits.why_fixed:
        return (
            f"the job can only run with its {counted(limits.first, 'replica')}: "
            f"{limits.why_fixed}; stop it, and resume it on another number of GPUs"
        )
    if replicas > limits.most:
        return (
            f"the job can have at most {counted(limits.most, 'replica')}; ask for {limits.most} or "
            f"fewer, or {restart} parallel.max_replicas={replicas}"
        )
    if replicas % together:
        fewer = replicas - replicas % together
        near = (n for n in (fewer, fewer + together) if n >= max(1, limits.fewest))
        return (
            "the job's context-parallel, expert-parallel or optimizer groups span "
            f"{together} replicas; ask for {' or '.join(map(str, near)) or limits.first}"
        )
    if replicas < limits.fewest:
        return (
            f"the job needs at least {counted(limits.fewest, 'replica')}; ask for {limits.fewest} "
            f"or more, or {restart} a lower parallel.min_replicas"
        )
    if problem := whole_memory_problem(replace(shape, replicas=replicas), replicas):
        return f"{problem}; ask for more replicas"
    return ""


def size_for(shape: JobShape, devices: int) -> int:
    """Return the most replicas that fit on this number of GPUs, up to the job's maximum."""
    assert shape.scaling is not None
    fitting = min(shape.scaling.most, max(0, devices) // (shape.tensor * shape.stages))
    return fitting - fitting % shape.megatron.replicas_together


def smallest_as_fast(shape: JobShape, replicas: int) -> int:
    """Return the smallest replica count that gives the same step time as `replicas` replicas."""
    if not replicas:
        return 0
    context = shape.megatron.context
    microbatches = shape.global_batch_size // shape.micro_batch_size
    per_replica = -(-microbatches // (replicas // context))
    needed = -(-microbatches // per_replica) * context
    return needed + -needed % shape.megatron.replicas_together


def nodes_to_keep(usable: Mapping[int, int], devices: int) -> Sequence[int]:
    """Return the fewest nodes that together have `devices` usable GPUs, or else all nodes.

    Ties go to the lowest node numbers, because Kubernetes scales a StatefulSet down from its last
    pod.
    """
    kept: list[int] = []
    for node in sorted(usable, key=lambda node: (-usable[node], node)):
        if devices > 0:
            kept.append(node)
            devices -= usable[node]
    return sorted(kept)
