"""How many NCCL communicators a rank connects, one after another, in a recovery in place. Pure.

Megatron creates dozens of process groups, but only those that a step uses are connected, and groups
of the same ranks share a communicator. A job that has shrunk may replace the one over all
ranks with hierarchical collectives.
tests/megatron/operations/test_simulated_pauses.py compares these numbers with real jobs.
"""

from __future__ import annotations

from everstep.elastic.planning.shape.job_shape import JobShape


def allows_hierarchical(shape: JobShape) -> bool:
    """Return whether Megatron uses the group of all ranks only for collectives."""
    # Two interleaved stages send half of their messages there.
    return not (shape.stages == 2 and shape.chunks > 1)


def across_replicas(shape: JobShape, replicas: int, *, is_hierarchical: bool = False) -> int:
    """Return the groups that change with the number of full replicas."""
    data = replicas > 1
    # If the job has a single replica, or each has a single rank, another group spans all ranks.
    job_wide = data and not is_hierarchical and shape.tensor * shape.stages > 1
    # Experts, and the loss under context parallelism, have a data-parallel group of their own.
    other_data = 1 < shape.megatron.replicas_together < replicas
    return job_wide + data + other_data


def inside_replica(shape: JobShape, tensor: int, stages: int) -> int:
    """Return the groups that a replica of this size can keep while it has all its ranks."""
    rules = shape.megatron
    # An interleaved stage has one for each neighbor.
    messages = 2 if shape.chunks > 1 else 1
    is_tied = not (rules.model and rules.model.untied_output)
    embeddings = is_tied and (tensor, stages) != (1, 2)  # Or else theirs is the whole model's.
    pipeline = 0 if stages == 1 else messages + embeddings + 1
    context = rules.context > 1
    experts = 3 if rules.replicas_together > rules.context else 0
    return (tensor > 1) + pipeline + context + experts


def of_job(shape: JobShape) -> int:
    """Return all groups of a rank of the healthy job."""
    inside = inside_replica(shape, shape.tensor, shape.stages)
    return across_replicas(shape, shape.replicas) + inside


def at_start(shape: JobShape) -> int:
    """Return the same for new processes, in which no groups share a communicator."""
    # These are the gradient norm's, and the model's where it equals the tensor-parallel one.
    return of_job(shape) + 1 + (shape.stages == 1 < shape.tensor)
