"""How many NCCL communicators a rank of a Megatron job connects, one after another. Pure.

Megatron creates dozens of process groups, but only those that a step uses are connected.
tests/megatron/operations/test_simulated_pauses.py compares these numbers with real jobs.
"""

from __future__ import annotations

from everstep.elastic.planning.shape.job_shape import JobShape


def across_replicas(shape: JobShape, replicas: int) -> int:
    """Return the groups that change with the number of full replicas."""
    rules = shape.megatron
    world = replicas * shape.tensor * shape.stages > 1
    gradient_norm = world and (rules.model is None or rules.model.optimizer_instances > 0)
    data = replicas > 1
    # Experts, and the loss under context parallelism, have a data-parallel group of their own.
    other_data = 1 < rules.replicas_together < replicas
    return world + gradient_norm + data + other_data


def inside_replica(shape: JobShape, tensor: int, stages: int) -> int:
    """Return the groups that a replica of this size can keep while it has all its ranks."""
    rules = shape.megatron
    model = tensor * stages > 1
    pipeline = 2 if stages > 1 else 0
    context = rules.context > 1
    experts = 3 if rules.replicas_together > rules.context else 0
    return (tensor > 1) + model + pipeline + context + experts


def of_job(shape: JobShape) -> int:
    """Return all groups of a rank of the healthy job."""
    inside = inside_replica(shape, shape.tensor, shape.stages)
    return across_replicas(shape, shape.replicas) + inside
