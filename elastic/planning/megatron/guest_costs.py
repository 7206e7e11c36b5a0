"""The time that guests take on Megatron's loop. Pure.

A *guest* is a group of one or more replicas that run together at a reduced TP degree, without an
optimizer. The unit of time is one microbatch in one pipeline stage of a full replica. If the job
file lacks the model's sizes, a guest's time follows from its TP degree alone. All times include
`MegatronRules.guest_slowdown`, which the controller measures.
"""

from __future__ import annotations

from functools import lru_cache
from typing import NamedTuple

from everstep.elastic.planning.job_shape import JobShape
from everstep.elastic.planning.megatron.full_replicas import rules_of
from everstep.elastic.planning.megatron_model import MegatronModel, load_of
from everstep.elastic.protocol.plan import Plan
from everstep.ntp.padded.padding import Sizes, padded

SENT_GRADIENT_BYTES = 4
"""The bytes per gradient element that a guest sends. Gradients travel in float32."""
NVLINK_BYTES = 350e9
"""The bytes per second that a GPU sends in a collective over NVLink, as NCCL does on H100s."""
RACK_GPUS = 72
"""The assumed size of an NVLink domain that spans several hosts."""


class GuestSize(NamedTuple):
    """The size of a group of replicas that run together at reduced TP: their count and degree."""

    replicas: int
    degree: int

    @property
    def ranks(self) -> int:
        """The number of ranks that these replicas have in one pipeline stage."""
        return self.replicas * self.degree


def guest_sizes(plan: Plan) -> list[GuestSize]:
    """Return the size of each of a plan's guests."""
    return [
        GuestSize(len(guest.replicas), len(plan.rows[guest.replicas[0]]) // plan.stages)
        for guest in plan.guests
    ]


def pace(shape: JobShape, size: GuestSize) -> float:
    """Return how many times longer a microbatch takes at reduced TP than at full TP (1 or more)."""
    rules = rules_of(shape)
    if rules.model is None:
        return rules.guest_slowdown * shape.tensor / size.degree
    guest, full = (_seconds(rules.model, bool(rules.fabrics), it) for it in (size, None))
    return rules.guest_slowdown * max(1.0, guest / full)


def transfer_time(shape: JobShape, size: GuestSize, whole: int, guests: int) -> float:
    """Return the time that a guest takes to get the weights and to send its gradients.

    The busier side determines it: either the guest's own ranks, or those of the `whole` full
    replicas, which serve all `guests`.
    """
    rules = rules_of(shape)
    if (model := rules.model) is None:
        return 0.0
    own, owners = load_of(model, shape.stages, size).parameters, model.owners(whole)
    gradients = own.dense * owners.dense + own.experts * owners.experts
    of_guest = model.weight_bytes * sum(own) + SENT_GRADIENT_BYTES * gradients
    shard = model.shard(load_of(model, shape.stages, None).parameters, whole)
    of_whole = guests * (model.weight_bytes + SENT_GRADIENT_BYTES) * shard
    tokens = shape.micro_batch_size * model.sequence / rules.context
    microbatch = tokens * _seconds(model, bool(rules.fabrics), None) / shape.stages
    return rules.guest_slowdown * max(of_guest, of_whole) / model.network_bytes / microbatch


@lru_cache(maxsize=4096)
def _seconds(model: MegatronModel, has_racks: bool, guest: GuestSize | None) -> float:
    """Return the time per token of a `guest`, or else of a full replica, summed over all stages.

    A guest has neither Userbuffers nor the flex dispatcher, and waits for all of its collectives.
    """
    is_full, domain = guest is None, RACK_GPUS if has_racks else model.node_gpus
    sizes = padded(model.sizes, guest.degree, guest.replicas) if guest else model.sizes
    forwards = 1 + model.recomputed_share
    # A backward pass multiplies twice as much as a forward pass, and sends as much.
    compute = (forwards + 2) * 2 * model.work(sizes) / model.flops
    tensor = (forwards + 1) * _tensor_seconds(model, sizes, domain)
    is_flex = is_full and model.flex_dispatcher
    experts = (forwards + 1) * _dispatch_seconds(model, sizes, domain, is_flex)
    overlapped = tensor * model.tp_overlap + experts * model.ep_overlap if is_full else 0.0
    return compute + tensor + experts - min(compute, overlapped)


def _tensor_seconds(model: MegatronModel, sizes: Sizes, domain: int) -> float:
    """Return the time per token of the TP collectives in a forward pass."""

    def seconds(elements: float, ranks: int) -> float:
        # A block gathers its input and scatters its output, or does an all-reduce of equal cost.
        speed = _nvlink_bytes(model) if ranks <= domain else model.network_bytes
        return 2 * elements * model.weight_bytes * (ranks - 1) / speed

    blocks = 2 * model.layers - (0 if sizes.shared_ffn else model.expert_layers)
    routed = model.expert_layers * model.routed(sizes) * model.expert_hidden
    both = seconds(blocks * model.hidden, sizes.tensor) + seconds(routed, sizes.expert_tensor)
    return both * model.stretch(sizes) / sizes.tensor


def _dispatch_seconds(model: MegatronModel, sizes: Sizes, domain: int, is_flex: bool) -> float:
    """Return the time per token to reach its experts and to return, in a forward pass."""
    if sizes.expert_parallel == 1:
        return 0.0
    domains = min(sizes.expert_parallel, -(-sizes.expert_parallel * sizes.expert_tensor // domain))
    copies = model.routed(sizes)
    # DeepEP and HybridEP send a token to a domain only once, however many experts it has there.
    per_domain: float = 1 - (1 - 1 / domains) ** copies if is_flex else copies / domains
    remote = per_domain * (domains - 1) / model.network_bytes
    local = copies * (1 / domains - 1 / sizes.expert_parallel) / _nvlink_bytes(model)
    sent = 2 * model.expert_layers * model.expert_hidden * model.weight_bytes / sizes.tensor
    return sent * max(remote, local)


def _nvlink_bytes(model: MegatronModel) -> float:
    """Return the speed within a domain, which is no lower than the one given for the network."""
    return max(NVLINK_BYTES, model.network_bytes)
