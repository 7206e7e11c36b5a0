"""The time that guests and added recomputation take. Pure.

A *guest* is a group of one or more replicas that run together on fewer GPUs, without an optimizer.
The unit of time is one microbatch in the busiest stage of a full replica. If the job file lacks
the model's sizes, a guest's time follows from its TP degree alone. All times of guests include
`ScriptRules.guest_slowdown`, which the controller measures. `benchmarks.guest_cost` compares the
FLOPs and bytes with those of real guests.
"""

from __future__ import annotations

from functools import lru_cache

from everstep.elastic.planning.shape.job_shape import JobShape
from everstep.elastic.planning.shape.model_sizes import GuestSize, ModelSizes, load_of
from everstep.elastic.protocol.gpu_memory import NOTHING, Recomputed
from everstep.elastic.protocol.interleaving import Interleaving
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.protocol.snapshots import Guest
from everstep.ntp.padded.padding import Sizes, padded
from everstep.ntp.padded.pipelines import fastest_chunks

NVLINK_BYTES = 350e9
"""The bytes per second that a GPU sends in a collective over NVLink, as NCCL does on H100s."""
MEMORY_BYTES = 2.5e12
"""The bytes per second that an elementwise kernel reads and writes on an H100."""
RACK_GPUS = 72
"""The assumed size of an NVLink domain that spans several hosts."""


def guest_size(shape: JobShape, replicas: int, degree: int, stages: int = 0) -> GuestSize:
    """Return the size of a guest with the job's pipeline, or with the fastest of `stages`."""
    rules = shape.megatron
    if stages in (0, shape.stages):
        return GuestSize(replicas, degree, shape.stages, shape.chunks)
    # A script without virtual stages may be unable to build them.
    if shape.chunks == 1 or rules.model is None:
        return GuestSize(replicas, degree, stages)
    layers = rules.model.layers
    usual = shape.global_batch_size / shape.micro_batch_size * rules.context / shape.replicas
    fewest_layers = -(-layers // (shape.stages * shape.chunks))
    chunks = fastest_chunks(layers, stages, fewest_layers, usual * stages / shape.stages)
    return GuestSize(replicas, degree, stages, chunks)


def size_of(shape: JobShape, plan: Plan, guest: Guest) -> GuestSize:
    """Return the size of one of a plan's guests."""
    stages = guest.stages or plan.stages
    degree = len(plan.rows[guest.replicas[0]]) // stages
    return GuestSize(len(guest.replicas), degree, stages, guest.chunks or shape.chunks)


def interleaving_of(shape: JobShape, size: GuestSize | None, largest: int = 0) -> Interleaving:
    """Return the microbatch groups up to `largest` of a guest, or else of a full replica."""
    if size is None or size.stages == shape.stages:
        return Interleaving(shape.stages, shape.megatron.microbatch_group, largest)
    return Interleaving(size.stages, size.stages if size.chunks > 1 else 0, largest)


def pace(shape: JobShape, size: GuestSize | None, recomputed: Recomputed = NOTHING) -> float:
    """Return the time of a microbatch in a stage of a guest, or else of a full replica."""
    rules = shape.megatron
    slowdown = rules.guest_slowdown if size else 1.0
    if (model := rules.model) is None or not (size or recomputed):
        return slowdown * shape.tensor / size.degree if size else 1.0
    load = load_of(model, shape.stages, size)
    recomputed_share = recomputed.layers / load.layers
    own = _seconds(model, bool(rules.fabrics), size, recomputed_share, recomputed.swiglu)
    usual = _seconds(model, bool(rules.fabrics), None)
    return slowdown * max(1.0, own / usual) * (load.work / load_of(model, shape.stages, None).work)


def stall_time(shape: JobShape, size: GuestSize | None, recomputed: Recomputed) -> float:
    """Return how long a pipeline waits in a step for its virtual stages with recomputed layers."""
    if (model := shape.megatron.model) is None or not recomputed.layers:
        return 0.0
    pipeline = size or shape
    added = pace(shape, size, recomputed) - pace(shape, size, recomputed._replace(layers=0))
    of_chunk = load_of(model, shape.stages, size).layers / pipeline.chunks
    above_average = added * (min(1.0, of_chunk / recomputed.layers) - 1 / pipeline.chunks)
    # The slowest passes cross all stages when the pipeline drains, and about once more before.
    return 2 * (pipeline.stages - 1) * above_average


def transfer_time(shape: JobShape, size: GuestSize, whole: int, guests: int) -> float:
    """Return the time that a guest takes to get the weights and to send its gradients."""
    rules = shape.megatron
    if (model := rules.model) is None:
        return 0.0
    seconds = exchanged_bytes(shape, size, whole, guests) / model.network_bytes
    tokens = shape.micro_batch_size * model.sequence / rules.context
    # The sustained FLOP/s are a mean of all GPUs, so they include the wait for the busiest stage.
    microbatch = tokens * _seconds(model, bool(rules.fabrics), None) / shape.stages
    return rules.guest_slowdown * seconds / microbatch


def exchanged_bytes(shape: JobShape, size: GuestSize, whole: int, guests: int) -> float:
    """Return the bytes of weights and gradients that the busiest rank moves in a step.

    It is either the guest's own, or one of the `whole` full replicas, which serve all `guests`.
    """
    model = shape.megatron.model
    assert model is not None
    own = load_of(model, shape.stages, size).parameters
    owners = model.owners(whole)
    # Several replicas in a guest each exchange only a part, but move the rest among themselves.
    gradients = own.dense * owners.dense + own.experts * owners.experts
    of_guest = model.weight_bytes * sum(own) + model.gradient_bytes * gradients
    shard = model.shard(load_of(model, shape.stages, None).parameters, whole)
    of_whole = guests * (model.weight_bytes + model.gradient_bytes) * shard
    return max(of_guest, of_whole)


@lru_cache(maxsize=4096)
def _seconds(
    model: ModelSizes,
    has_racks: bool,
    guest: GuestSize | None,
    recomputed_share: float = 0.0,
    swiglu: bool = False,
) -> float:
    """Return the time per token of a `guest`, or else of a full replica, summed over all stages.

    A guest has neither Userbuffers nor the flex dispatcher, and waits for all of its collectives.
    """
    is_full = guest is None
    domain = RACK_GPUS if has_racks else model.node_gpus
    sizes = padded(model.sizes, guest.degree, guest.replicas) if guest else model.sizes
    forwards = 1 + model.recomputed_share + recomputed_share
    # A backward pass multiplies twice as much as a forward pass, and sends as much.
    compute = (forwards + 2) * 2 * model.work(sizes) / model.flops
    if swiglu:
        # It reads two values and writes one, which is then copied.
        compute += 5 * model.layers * sizes.ffn / sizes.tensor * model.weight_bytes / MEMORY_BYTES
    tensor = (forwards + 1) * _tensor_seconds(model, sizes, domain)
    is_flex = is_full and model.flex_dispatcher
    experts = (forwards + 1) * _dispatch_seconds(model, sizes, domain, is_flex)
    overlapped = tensor * model.tp_overlap + experts * model.ep_overlap if is_full else 0.0
    return compute + tensor + experts - min(compute, overlapped)


def _tensor_seconds(model: ModelSizes, sizes: Sizes, domain: int) -> float:
    """Return the time per token of the TP collectives in a forward pass."""

    def seconds(elements: float, ranks: int) -> float:
        # A block gathers its input and scatters its output, or does an all-reduce of equal cost.
        speed = _nvlink_bytes(model) if ranks <= domain else model.network_bytes
        return 2 * elements * model.weight_bytes * (ranks - 1) / speed

    blocks = model.attentions + model.layers - (0 if sizes.shared_ffn else model.expert_layers)
    routed = model.expert_layers * model.routed(sizes) * model.expert_hidden
    both = seconds(blocks * model.hidden, sizes.tensor) + seconds(routed, sizes.expert_tensor)
    return both * model.stretch(sizes) / sizes.tensor


def _dispatch_seconds(model: ModelSizes, sizes: Sizes, domain: int, is_flex: bool) -> float:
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


def _nvlink_bytes(model: ModelSizes) -> float:
    """Return the speed within a domain, which is no lower than the one given for the network."""
    return max(NVLINK_BYTES, model.network_bytes)
