"""The GPU memory that a layout needs on Megatron's loop, and whether it fits. Pure.

There are two limits. The *state* (weights, gradients, optimizer state and messages of guests) must
fit into cluster.device_memory_bytes, if that is set. The *peak*, which adds activations and NCCL,
must fit into the GPU.

Flags alone predict a peak too roughly to rule a layout out, so the second limit applies only once
the ranks have measured theirs (`MegatronRules.memory`). Until then the planner tries the fastest
layout, and the controller falls back if that runs out of memory.

`whole` is always the number of full replicas, and `guests` the number of guests.
"""

from __future__ import annotations

from bisect import bisect_right
from math import ceil, inf
from typing import NamedTuple

from everstep.elastic.planning.job_shape import JobShape
from everstep.elastic.planning.megatron.full_replicas import rules_of
from everstep.elastic.planning.megatron.guest_costs import (
    SENT_GRADIENT_BYTES,
    GuestSize,
    guest_sizes,
)
from everstep.elastic.planning.megatron_model import Load, load_of
from everstep.elastic.protocol.gpu_memory import MemoryProfile, MemoryReading
from everstep.elastic.protocol.interleaving import Interleaving
from everstep.elastic.protocol.plan import Plan

STAGING_BYTES = 256 * 2**20
"""The buffer through which a guest's rank passes its messages."""
LINK_BYTES = 2**30
"""The assumed size of the NCCL communicator that links a stage's full replicas and guests."""
LINK_BYTES_PER_GUEST = 32 * 2**20
"""What NCCL may add for each guest: 4 MiB for each of two peers, directions and channels."""
FRAGMENTATION = 0.03
"""The fraction of a GPU that guests and larger microbatch groups must leave free. Fewer replicas
may use it, because the alternative is not to train at all."""
LARGEST_UNCHECKED = 2.0
"""The most state that a guest's rank may hold while neither limit is known, as a multiple of a full
replica's. A guest that runs out of memory costs a restart, after which the job has no guests."""

_UNMEASURED = MemoryProfile(total=inf, usable=inf)


class Schedule(NamedTuple):
    """The microbatches that a replica runs in a step, and their group (0 for the script's own)."""

    microbatches: float
    group: int = 0


# What fits.


def whole_memory_problem(shape: JobShape, whole: int, guests: int = 0) -> str:
    """Explain why the full replicas do not fit into memory, or return "" if they fit."""
    limit, profile = shape.rules.device_memory_bytes, rules_of(shape).memory
    what = "buffers for guests" if guests else "larger optimizer shards"
    if limit and (state := whole_bytes(shape, whole, guests)) > limit:
        return f"with {what}, the full replicas need {_above_setting(state, limit)}"
    if profile is None:
        return ""
    if guests:
        peak, usable = whole_peak(shape, whole, guests), profile.usable
    else:
        peak, usable = _lowest_peak(shape, whole), profile.total
    if peak <= usable:
        return ""
    return f"with {what} and activations, the full replicas need {_above_gpu(peak, usable)}"


def _lowest_peak(shape: JobShape, whole: int) -> int:
    """Return a low estimate of the peak without guests, or 0 if so many replicas are known to fit.

    A wrong refusal would stop the job, whereas a wrong attempt only costs restarts.
    """
    rules, profile, load = rules_of(shape), _profile(shape), _load(shape)
    if whole >= (profile.replicas or inf):
        return 0
    share, largest = _share(shape, whole), largest_group(shape, whole)
    if not rules.why_exact_batch:
        share *= shape.fewest_samples(whole * shape.tensor) / shape.global_batch_size
    healthy = _share(shape, max(shape.replicas, profile.replicas or 0))
    before, after = (
        _activations(shape, load, _schedule(shape, it, largest)) for it in (healthy, share)
    )
    # The measured peak may include buffers of a load or a save, which do not grow.
    activations = profile.activations * before + min(1.0, profile.activations) * (after - before)
    return round(_whole_at_rest(shape, whole, 0) + activations)


def guest_memory_problem(shape: JobShape, size: GuestSize) -> str:
    """Explain why a guest of this size does not fit into memory, or return "" if it fits."""
    rules, limit = rules_of(shape), shape.rules.device_memory_bytes
    state, guest = guest_bytes(shape, size), f"a guest of {size.replicas} x TP{size.degree}"
    if limit and state > limit:
        return f"{guest} needs {_above_setting(state, limit)}"
    if rules.memory is not None:
        peak, usable = guest_peak(shape, size), rules.memory.usable
        return f"{guest} needs {_above_gpu(peak, usable)}" if peak > usable else ""
    usual = whole_bytes(shape, shape.replicas)
    if limit or rules.keeps_every_guest or state - STAGING_BYTES <= LARGEST_UNCHECKED * usual:
        return ""
    return (
        f"{guest} needs {state} bytes per GPU, compared with {usual} for a full replica (set "
        "cluster.device_memory_bytes if that fits)"
    )


def largest_group(shape: JobShape, whole: int, guests: int = 0) -> int:
    """Return the largest microbatch group that fits the full replicas (`Interleaving.largest`)."""
    groups, profile = _groups(shape), rules_of(shape).memory
    if profile is None or not groups:
        return groups[-1] if groups else 0
    load, share = _load(shape), _share(shape, whole)

    def activations(group: int) -> float:
        schedule = Schedule(_schedule(shape, share, group).microbatches, group)
        return profile.activations * _activations(shape, load, schedule)

    # A larger group can even save memory, if it spares a short step its dummy microbatches.
    usable = max(profile.usable - _whole_at_rest(shape, whole, guests), activations(groups[0]))
    if activations(groups[-1]) <= usable:
        return groups[-1]
    return groups[bisect_right(groups, usable, key=activations) - 1]


def largest_guest_group(shape: JobShape, size: GuestSize) -> int:
    """Return the largest microbatch group that fits a guest (`Interleaving.largest`)."""
    groups, profile = _groups(shape), rules_of(shape).memory
    if profile is not None:
        fitting = bisect_right(groups, profile.usable, key=lambda g: guest_peak(shape, size, g))
        groups = groups[:fitting]
    return groups[-1] if groups else 0


def _groups(shape: JobShape) -> range:
    """Return the script's microbatch group and the larger ones that the planner may choose."""
    rules = rules_of(shape)
    if not rules.microbatch_group or rules.keeps_microbatch_group:
        return range(0)
    # Only very long steps could use an even larger group, and they lose little to dummies.
    return range(rules.microbatch_group, max(rules.microbatch_group + 1, 4 * shape.stages))


def _above_setting(state: int, limit: int) -> str:
    return f"{state} bytes per GPU, above cluster.device_memory_bytes ({limit})"


def _above_gpu(peak: float, usable: float) -> str:
    return f"{peak / 2**20:,.0f} MiB per GPU, but only {usable / 2**20:,.0f} MiB are usable"


# Estimates for the fullest GPU, in bytes.


def whole_bytes(shape: JobShape, whole: int, guests: int = 0) -> int:
    """Return a full replica's state, or 0 if the model's sizes are unknown."""
    return round(sum(_whole_state(shape, whole, guests)))


def guest_bytes(shape: JobShape, size: GuestSize) -> int:
    """Return a guest's state, which has no optimizer, or 0 if the model's sizes are unknown."""
    if (model := rules_of(shape).model) is None:
        return 0
    parameters = sum(_load(shape, size).parameters)
    return round((model.guest_weight_bytes + model.gradient_bytes) * parameters) + STAGING_BYTES


def whole_peak(
    shape: JobShape, whole: int, guests: int = 0, schedule: Schedule | None = None
) -> int:
    """Return a full replica's peak. Without a `schedule`, the full replicas run the whole batch."""
    if schedule is None:
        schedule = _schedule(shape, _share(shape, whole), largest_group(shape, whole, guests))
    activations = _profile(shape).activations * _activations(shape, _load(shape), schedule)
    return round(_whole_at_rest(shape, whole, guests) + activations)


def guest_peak(shape: JobShape, size: GuestSize, group: int = 0) -> int:
    """Return a guest's peak with this microbatch group, however many microbatches it runs."""
    profile, load = _profile(shape), _load(shape, size)
    per_parameter = profile.other_state / sum(_load(shape).parameters)
    if (model := rules_of(shape).model) is not None:
        per_parameter += model.guest_weight_bytes + profile.trained * model.gradient_bytes
    state = per_parameter * sum(load.parameters) + STAGING_BYTES
    activations = profile.activations * _activations(shape, load, Schedule(inf, group))
    return round(profile.outside + _link_bytes(1) + state + activations)


def guest_group(shape: JobShape, microbatches: int) -> int:
    """Return the group with which a guest runs so many microbatches."""
    return _schedule(shape, microbatches, microbatches).group


def _whole_at_rest(shape: JobShape, whole: int, guests: int) -> float:
    """Return all that a full replica's GPU holds between two steps."""
    profile, (weights, for_training) = _profile(shape), _whole_state(shape, whole, guests)
    state = weights + profile.trained * for_training + profile.other_state
    return profile.outside + _link_bytes(guests) + state


def _whole_state(shape: JobShape, whole: int, guests: int) -> tuple[float, float]:
    """Return a full replica's weights, and the rest of its state."""
    if (model := rules_of(shape).model) is None:
        return 0.0, 0.0
    held = _load(shape).parameters
    buffers = model.weight_bytes + SENT_GRADIENT_BYTES * guests if guests else 0
    shard = (model.optimizer_bytes + buffers) * model.shard(held, whole)
    return model.weight_bytes * sum(held), model.gradient_bytes * sum(held) + shard


def _link_bytes(guests: int) -> int:
    return LINK_BYTES + guests * LINK_BYTES_PER_GUEST if guests else 0


def _activations(shape: JobShape, load: Load, schedule: Schedule) -> float:
    """Return the activations of the first stage or of the last, whichever has more."""
    rules, chunks = rules_of(shape), shape.chunks
    # These are the forward passes before the first backward pass (`get_pp_rank_microbatches`).
    in_last = (chunks - 1) * (schedule.group or rules.microbatch_group) + 1
    in_first = in_last + (shape.stages - 1) * (2 if chunks > 1 else 1)
    passes, of_chunk = schedule.microbatches * chunks, load.kept / chunks
    kept = max(min(in_first, passes) * of_chunk, min(in_last, passes) * of_chunk + load.logits)
    return (kept + load.recomputed) * shape.micro_batch_size / rules.context


def _load(shape: JobShape, size: GuestSize | None = None) -> Load:
    """Return the load of a rank in a guest of this size, or else in a full replica."""
    if (model := rules_of(shape).model) is None:
        return Load.unknown(shape.tensor / size.degree if size else 1.0)
    return load_of(model, shape.stages, size)


def _share(shape: JobShape, whole: int) -> float:
    return shape.global_batch_size / shape.micro_batch_size * rules_of(shape).context / whole


def _schedule(shape: JobShape, microbatches: float, largest: int) -> Schedule:
    """Return how a replica runs its share of the microbatches, with groups up to `largest`."""
    interleaving = Interleaving(shape.stages, rules_of(shape).microbatch_group, largest)
    count = interleaving.padded(ceil(microbatches))
    return Schedule(count, interleaving.group_for(count))


def _profile(shape: JobShape) -> MemoryProfile:
    return rules_of(shape).memory or _UNMEASURED


# Measurements.


def profile_of(shape: JobShape, plan: Plan, reading: MemoryReading) -> MemoryProfile:
    """Return the corrections with which the estimate for `plan` equals a full replica's reading."""
    whole, guests = len(plan.full_tp_replicas), len(plan.guests)
    weights, for_training = _whole_state(shape, whole, guests)
    trained = min(1.0, max(0.0, reading.resting - weights) / for_training) if for_training else 1.0
    schedule = _planned_schedule(shape, plan, reading.samples)
    return MemoryProfile(
        total=float(reading.total),
        usable=float(reading.total - min(reading.free, FRAGMENTATION * reading.total)),
        outside=float(reading.outside - _link_bytes(guests)),
        other_state=reading.resting - weights - trained * for_training,
        trained=trained,
        activations=(reading.peak - reading.resting) / _activations(shape, _load(shape), schedule),
        replicas=whole,
    )


def allocations(shape: JobShape, plan: Plan) -> tuple[int, int, int]:
    """Return what torch can allocate under `plan`, and its peak in a full replica and in a guest.

    The peaks predict `torch.cuda.max_memory_allocated`. The shape must have a measurement.
    """
    profile, guests, snapshots = _profile(shape), len(plan.guests), plan.snapshots
    assert snapshots is not None
    # A repeated step may be larger than the plan's others.
    deferred = min([snapshots.deferred, *(count for _, count in snapshots.deferred_before)])
    samples = sum(plan.batch_split) + (snapshots.deferred - deferred) * shape.micro_batch_size
    schedule = _planned_schedule(shape, plan, samples)
    outside = round(profile.outside) + _link_bytes(guests)
    of_whole = whole_peak(shape, len(plan.full_tp_replicas), guests, schedule) - outside
    of_guests = 0
    for guest, size in zip(plan.guests, guest_sizes(plan), strict=True):
        peak = guest_peak(shape, size, guest_group(shape, guest.microbatches))
        of_guests = max(of_guests, peak - round(profile.outside) - _link_bytes(1))
    return round(profile.total) - outside, of_whole, of_guests


def _planned_schedule(shape: JobShape, plan: Plan, samples: int) -> Schedule:
    """Return how the full replicas of `plan` run a step of `samples`, even if it planned others."""
    assert plan.snapshots is not None
    batch = sum(plan.batch_split)
    microbatches = batch // shape.micro_batch_size * rules_of(shape).context
    microbatches -= sum(len(guest.replicas) * guest.microbatches for guest in plan.guests)
    share = microbatches * samples / (len(plan.full_tp_replicas) * batch)
    return _schedule(shape, max(1.0, share), plan.snapshots.microbatch_group)
