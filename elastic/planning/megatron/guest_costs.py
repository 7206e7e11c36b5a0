"""The compute time, transfer time and memory of reduced-TP replicas on Megatron's loop. Pure.

A *guest* is a group of one or more replicas that run together at a reduced TP degree, without an
optimizer. The unit of time is one microbatch in one pipeline stage of a replica at full TP. Memory
covers the weights, gradients and optimizer state on the most loaded GPU, without activations, as in
`elastic.planning.memory`. If the job file lacks the model's sizes, a guest's compute time follows
from its TP degree alone, and transfers and memory count as zero. Both times include
`MegatronRules.guest_slowdown`, which the controller measures.
"""

from __future__ import annotations

from functools import lru_cache
from typing import NamedTuple

from everstep.elastic.planning.job_shape import JobShape
from everstep.elastic.planning.megatron.full_replicas import rules_of
from everstep.elastic.planning.megatron_model import MegatronModel, Parameters
from everstep.ntp.layout.padding import padded

SENT_GRADIENT_BYTES = 4
"""The bytes per gradient element that a reduced-TP guest replica sends. Gradients travel in
float32."""
STAGING_BYTES = 256 * 2**20
"""The memory that a rank of a reduced-TP guest replica needs for messages in flight."""
LARGEST_UNCHECKED = 2.0
"""The most state that a rank of a reduced-TP guest replica may hold, as a multiple of the state of
a rank at full TP.

This limit applies only without cluster.device_memory_bytes. A guest that runs out of memory costs a
restart, after which the job has no guests."""


class GuestSize(NamedTuple):
    """The size of a group of replicas that run together at reduced TP: their count and degree."""

    replicas: int
    degree: int

    @property
    def ranks(self) -> int:
        """The number of ranks that these replicas have in one pipeline stage."""
        return self.replicas * self.degree


def pace(shape: JobShape, size: GuestSize) -> float:
    """Return how many times longer a microbatch takes at reduced TP than at full TP (1 or more)."""
    rules = rules_of(shape)
    if rules.model is None:
        return rules.guest_slowdown * shape.tensor / size.degree
    return rules.guest_slowdown * _guest(rules.model, shape.stages, size)[0]


def transfer_time(shape: JobShape, size: GuestSize, whole: int, guests: int) -> float:
    """Return the time that a group of reduced-TP replicas takes to get weights and send gradients.

    `whole` counts the full-TP replicas, and `guests` counts the reduced-TP groups. The busier side
    determines the time: either the group's own ranks, or the full-TP ranks, which serve all groups.
    """
    rules = rules_of(shape)
    if (model := rules.model) is None:
        return 0.0
    own, owners = _guest(model, shape.stages, size)[1], _owners(shape, model, whole)
    gradients = own.dense * owners.dense + own.experts * owners.experts
    of_guest = model.weight_bytes * sum(own) + SENT_GRADIENT_BYTES * gradients
    of_whole = guests * (model.weight_bytes + SENT_GRADIENT_BYTES) * _shard(shape, model, whole)
    tokens = shape.micro_batch_size * model.sequence / rules.context
    # Forward and backward take 6 operations for each multiplication of the forward pass.
    microbatch = 6 * tokens * model.work(model.sizes) / shape.stages / model.flops
    return rules.guest_slowdown * max(of_guest, of_whole) / model.network_bytes / microbatch


def whole_bytes(shape: JobShape, whole: int, guests: int = 0) -> int:
    """Return the bytes per rank of a replica at full TP, in a job with `whole` such replicas.

    The result includes the buffers for exchanging weights and gradients with `guests` groups of
    reduced-TP replicas.
    """
    if (model := rules_of(shape).model) is None:
        return 0
    parameters = sum(model.parameters(model.sizes, shape.stages))
    buffers = model.weight_bytes + SENT_GRADIENT_BYTES * guests if guests else 0
    shard = (model.optimizer_bytes + buffers) * _shard(shape, model, whole)
    return round((model.weight_bytes + model.gradient_bytes) * parameters + shard)


def guest_bytes(shape: JobShape, size: GuestSize) -> int:
    """Return the bytes per rank of a reduced-TP replica: weights and gradients, no optimizer."""
    if (model := rules_of(shape).model) is None:
        return 0
    parameters = sum(_guest(model, shape.stages, size)[1])
    return round((model.weight_bytes + model.gradient_bytes) * parameters) + STAGING_BYTES


def largest_group(shape: JobShape, whole: int, guests: int = 0) -> int:
    """Return the largest microbatch group that fits the full replicas (`Interleaving.largest`)."""
    return 0


def largest_guest_group(shape: JobShape, size: GuestSize) -> int:
    """Return the largest microbatch group that fits a guest (`Interleaving.largest`)."""
    return 0


def whole_memory_problem(shape: JobShape, whole: int, guests: int = 0) -> str:
    """Explain why the replicas at full TP do not fit into memory, or return "" if they fit.

    `whole` counts these replicas, and `guests` counts the groups of reduced-TP replicas.
    """
    limit = shape.rules.device_memory_bytes
    if not limit or (needed := whole_bytes(shape, whole, guests)) <= limit:
        return ""
    what = "buffers for guests" if guests else "larger optimizer shards"
    return f"with {what}, the full replicas need {_above(needed, limit)}"


def guest_memory_problem(shape: JobShape, size: GuestSize) -> str:
    """Explain why reduced-TP replicas of this size do not fit into memory, or return ""."""
    rules, limit = rules_of(shape), shape.rules.device_memory_bytes
    needed, guest = guest_bytes(shape, size), f"a guest of {size.replicas} x TP{size.degree}"
    if limit:
        return f"{guest} needs {_above(needed, limit)}" if needed > limit else ""
    usual = whole_bytes(shape, shape.replicas)
    if rules.keeps_every_guest or needed - STAGING_BYTES <= LARGEST_UNCHECKED * usual:
        return ""
    return (
        f"{guest} needs {needed} bytes per GPU, compared with {usual} for a full replica (set "
        "cluster.device_memory_bytes if that fits)"
    )


def _above(needed: int, limit: int) -> str:
    return f"{needed} bytes per GPU, above cluster.device_memory_bytes ({limit})"


@lru_cache(maxsize=4096)
def _guest(model: MegatronModel, stages: int, size: GuestSize) -> tuple[float, Parameters]:
    """Return a reduced-TP replica's relative microbatch time, and its peak parameters per rank."""
    sizes = padded(model.sizes, size.degree, size.replicas)
    return max(1.0, model.work(sizes) / model.work(model.sizes)), model.parameters(sizes, stages)


def _copies(shape: JobShape, model: MegatronModel, whole: int) -> Parameters:
    """Return how many ranks hold each dense parameter, and how many hold each expert parameter.

    `whole` is the number of replicas at full TP. Other replicas are not counted.
    """
    sizes = model.sizes
    return Parameters(whole, whole * shape.tensor / (sizes.expert_parallel * sizes.expert_tensor))


def _owners(shape: JobShape, model: MegatronModel, whole: int) -> Parameters:
    """Return the number of ranks that update each parameter, among `whole` replicas at full TP."""
    instances = model.optimizer_instances
    return Parameters(instances, instances) if instances else _copies(shape, model, whole)


def _shard(shape: JobShape, model: MegatronModel, whole: int) -> float:
    """Return the number of parameters that one rank of a replica at full TP updates."""
    own = model.parameters(model.sizes, shape.stages)
    kinds = zip(own, _owners(shape, model, whole), _copies(shape, model, whole), strict=True)
    return sum(parameters * owners / copies for parameters, owners, copies in kinds)
