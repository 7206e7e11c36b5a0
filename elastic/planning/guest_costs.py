"""What guests cost under Megatron's own loop: their pace, their transfers, and memory.

Pure. Times are in microbatches of a whole replica's pipeline stage. Memory is that of weights,
gradients and optimizer state on the fullest GPU, without activations, as in
`elastic.planning.memory`. If the job file lacks the model's sizes, a guest's pace follows from its
degree alone, and transfers and memory count as nothing. Both times include
`MegatronRules.guest_slowdown`, which the controller measures.
"""

from __future__ import annotations

from functools import lru_cache
from typing import NamedTuple

from everstep.elastic.planning.full_replicas import rules_of
from everstep.elastic.planning.job_shape import JobShape
from everstep.elastic.planning.megatron_model import MegatronModel, Parameters
from everstep.ntp.layout.padding import padded

SENT_GRADIENT_BYTES = 4
"""A guest's gradients are sent, and received, in float32."""
STAGING_BYTES = 256 * 2**20
"""What a rank of a guest needs for the messages that are under way."""
LARGEST_UNCHECKED = 2.0
"""Without cluster.device_memory_bytes, the planner chooses no guest whose ranks hold more than so
many times the state of a whole rank. A guest that runs out of memory costs a restart, and the job
has no guests after that."""


class GuestSize(NamedTuple):
    """How many `replicas` a guest has, and their tensor-parallel `degree`."""

    replicas: int
    degree: int

    @property
    def ranks(self) -> int:
        """Those of one pipeline stage."""
        return self.replicas * self.degree


def pace(shape: JobShape, size: GuestSize) -> float:
    """The time of a guest's microbatch. It is at least 1."""
    rules = rules_of(shape)
    if rules.model is None:
        return rules.guest_slowdown * shape.tensor / size.degree
    return rules.guest_slowdown * _guest(rules.model, shape.stages, size)[0]


def transfer_time(shape: JobShape, size: GuestSize, whole: int, guests: int) -> float:
    """How long one of so many `guests` beside `whole` replicas takes to receive the weights and to
    send its gradients. The busier end decides: its own ranks, or the whole ones that serve all."""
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
    """What a rank of so many `whole` replicas holds, with its buffers for so many `guests`."""
    if (model := rules_of(shape).model) is None:
        return 0
    parameters = sum(model.parameters(model.sizes, shape.stages))
    buffers = model.weight_bytes + SENT_GRADIENT_BYTES * guests if guests else 0
    shard = (model.optimizer_bytes + buffers) * _shard(shape, model, whole)
    return round((model.weight_bytes + model.gradient_bytes) * parameters + shard)


def guest_bytes(shape: JobShape, size: GuestSize) -> int:
    """What a rank of a guest holds: weights, gradients, and no optimizer state."""
    if (model := rules_of(shape).model) is None:
        return 0
    parameters = sum(_guest(model, shape.stages, size)[1])
    return round((model.weight_bytes + model.gradient_bytes) * parameters) + STAGING_BYTES


def whole_memory_problem(shape: JobShape, whole: int, guests: int = 0) -> str:
    """Why so many `whole` replicas have no memory, with so many `guests`; empty if they have."""
    limit = shape.rules.device_memory_bytes
    if not limit or (needed := whole_bytes(shape, whole, guests)) <= limit:
        return ""
    what = "buffers for guests" if guests else "larger optimizer shards"
    return f"with {what}, the whole replicas need {_above(needed, limit)}"


def guest_memory_problem(shape: JobShape, size: GuestSize) -> str:
    """Why a guest of this size has no memory; empty if it has."""
    rules, limit = rules_of(shape), shape.rules.device_memory_bytes
    needed, guest = guest_bytes(shape, size), f"a guest of {size.replicas} x TP{size.degree}"
    if limit:
        return f"{guest} needs {_above(needed, limit)}" if needed > limit else ""
    usual = whole_bytes(shape, shape.replicas)
    if rules.keeps_every_guest or needed - STAGING_BYTES <= LARGEST_UNCHECKED * usual:
        return ""
    return (
        f"{guest} needs {needed} bytes on each GPU, where a whole replica has {usual}; set "
        "cluster.device_memory_bytes if that fits"
    )


def _above(needed: int, limit: int) -> str:
    return f"{needed} bytes on each GPU, above cluster.device_memory_bytes ({limit})"


@lru_cache(maxsize=4096)
def _guest(model: MegatronModel, stages: int, size: GuestSize) -> tuple[float, Parameters]:
    """The pace of a guest, and the parameters of its fullest rank."""
    sizes = padded(model.sizes, size.degree, size.replicas)
    return max(1.0, model.work(sizes) / model.work(model.sizes)), model.parameters(sizes, stages)


def _copies(shape: JobShape, model: MegatronModel, whole: int) -> Parameters:
    """How many ranks of so many whole replicas have each parameter."""
    sizes = model.sizes
    return Parameters(whole, whole * shape.tensor / (sizes.expert_parallel * sizes.expert_tensor))


def _owners(shape: JobShape, model: MegatronModel, whole: int) -> Parameters:
    """How many of these ranks update it."""
    instances = model.optimizer_instances
    return Parameters(instances, instances) if instances else _copies(shape, model, whole)


def _shard(shape: JobShape, model: MegatronModel, whole: int) -> float:
    """The parameters that one whole rank updates."""
    own = model.parameters(model.sizes, shape.stages)
    kinds = zip(own, _owners(shape, model, whole), _copies(shape, model, whole), strict=True)
    return sum(parameters * owners / copies for parameters, owners, copies in kinds)
