"""The GPU memory that a layout needs, and whether it fits. Pure.

There are two limits. The *state* (weights, gradients, optimizer state and messages of guests) must
fit into cluster.device_memory_bytes, if that is set. The *peak*, which adds activations and NCCL,
must fit into the GPU.

Flags alone predict a peak too roughly to rule a layout out, so the second limit applies only once
the ranks have measured theirs (`ScriptRules.memory`). Until then the planner tries the fastest
layout, and the controller falls back if that runs out of memory.

Where the peak would not fit, a replica may recompute some activations.

`whole` is always the number of full replicas, and `guests` the number of guests.

NCCL is assumed to share its network buffers among a guest's peers, as it does by default.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Sequence
from functools import partial
from math import ceil, inf
from typing import NamedTuple

from everstep.elastic.planning.costs.activations import Schedule, peak_activations
from everstep.elastic.planning.costs.guest_costs import interleaving_of, size_of
from everstep.elastic.planning.shape.job_shape import JobShape
from everstep.elastic.planning.shape.model_sizes import GuestSize, Load, load_of
from everstep.elastic.protocol.gpu_memory import NOTHING, MemoryProfile, MemoryReading, Recomputed
from everstep.elastic.protocol.plan import Plan

STAGING_BYTES = 256 * 2**20
"""The buffer through which a guest's rank passes its messages."""
LINK_BYTES = 2**30
"""The assumed size of the NCCL communicator that links a stage's full replicas and guests."""
LINK_BYTES_PER_GUEST = 32 * 2**20
"""What NCCL may add for each guest: 4 MiB for each of two peers, directions and channels."""
FRAGMENTATION = 0.03
"""The fraction of a GPU that guests and larger microbatch groups must leave free, unless torch's
allocator was seen to reserve more beyond its peak. Fewer replicas that cannot recompute may use
all of that, because the alternative is not to train at all."""
LARGEST_UNCHECKED = 2.0
"""The most state that a guest's rank may hold while neither limit is known, as a multiple of a full
replica's. A guest that runs out of memory costs a restart, after which the job has no guests."""
MAX_FITS = 4
"""The number of different amounts of recomputation that the planner compares for a replica."""

_UNMEASURED = MemoryProfile(total=inf, usable=inf)


class Fit(NamedTuple):
    """What a replica recomputes, and the largest microbatch group that then fits."""

    recomputed: Recomputed = NOTHING
    group: int = 0


# What fits.


def whole_memory_problem(shape: JobShape, whole: int, guests: int = 0) -> str:
    """Explain why the full replicas do not fit into memory, or return "" if they fit."""
    limit = shape.rules.device_memory_bytes
    profile = shape.megatron.memory
    what = "buffers for guests" if guests else "larger optimizer shards"
    if limit and (state := whole_bytes(shape, whole, guests)) > limit:
        return f"with {what}, the full replicas need {_above_setting(state, limit)}"
    if profile is None:
        return ""
    recomputed = whole_recomputation(shape, whole, guests)
    if guests:
        peak = _peak_with(shape, whole, guests, recomputed)
        usable = profile.usable
    else:
        peak = _lowest_peak(shape, whole, recomputed)
        usable = profile.total
    if peak <= usable:
        return ""
    return f"with {what} and activations, the full replicas need {_above_gpu(peak, usable)}"


def has_margin(shape: JobShape, plan: Plan) -> bool:
    """Return whether the full replicas of `plan` fit even by the estimate that guests must pass."""
    profile = _profile(shape)
    whole = len(plan.full_tp_replicas)
    peak = _peak_with(shape, whole, len(plan.guests), plan.megatron.recomputed)
    return whole >= (profile.replicas or inf) or peak <= profile.usable


def _lowest_peak(shape: JobShape, whole: int, recomputed: Recomputed) -> int:
    """Return a low estimate of the peak without guests, or 0 if so many replicas are known to fit.

    A wrong refusal would stop the job, whereas a wrong attempt only costs restarts.
    """
    profile = _profile(shape)
    if whole >= (profile.replicas or inf):
        return 0
    largest = largest_group(shape, whole, 0, recomputed)
    healthy = _share(shape, max(shape.replicas, profile.replicas or 0))
    before = _activations(shape, _schedule(shape, healthy, largest, recomputed))
    after = _activations(shape, _schedule(shape, _share(shape, whole), largest, recomputed))
    # The measured peak may include buffers of a load or a save, which do not grow.
    growth = min(1.0, profile.activations) * (after - before)
    return round(_whole_at_rest(shape, whole, 0) + _measured(shape, before) + growth)


def guest_memory_problem(shape: JobShape, size: GuestSize) -> str:
    """Explain why a guest of this size does not fit into memory, or return "" if it fits."""
    rules = shape.megatron
    limit = shape.rules.device_memory_bytes
    state = guest_bytes(shape, size)
    guest = f"a guest of {size.replicas} x TP{size.degree}"
    if size.stages < shape.stages:
        guest += f" x PP{size.stages}"
    if limit and state > limit:
        return f"{guest} needs {_above_setting(state, limit)}"
    if rules.memory is not None:
        peak = guest_peak(shape, size, 0, guest_recomputation(shape, size))
        usable = rules.memory.usable
        return f"{guest} needs {_above_gpu(peak, usable)}" if peak > usable else ""
    usual = whole_bytes(shape, shape.replicas)
    if limit or rules.keeps_every_guest or state - STAGING_BYTES <= LARGEST_UNCHECKED * usual:
        return ""
    return (
        f"{guest} needs {state} bytes per GPU, compared with {usual} for a full replica (set "
        "cluster.device_memory_bytes if that fits)"
    )


def whole_fits(shape: JobShape, whole: int, guests: int) -> list[Fit]:
    """Return the ways in which the full replicas can run, with the least recomputation first."""
    least = whole_recomputation(shape, whole, guests)
    levels = [it for it in _levels(shape) if it >= least] if whole < shape.replicas else [NOTHING]
    largest = partial(largest_group, shape, whole, guests)
    return _fits(levels, largest, shape.stages, _share(shape, shape.replicas))


def guest_fits(shape: JobShape, size: GuestSize) -> list[Fit]:
    """Return the ways in which a guest can run, with the least recomputation first."""
    least = guest_recomputation(shape, size)
    levels = [it for it in _levels(shape, size) if it >= least]
    return _fits(levels, partial(largest_guest_group, shape, size), size.stages, size.stages)


def _fits(
    levels: Sequence[Recomputed], largest: Callable[[Recomputed], int], stages: int, fewest: float
) -> list[Fit]:
    """Recompute more until any number of microbatches from `fewest` on needs no dummies."""
    enough = stages + ceil((stages - 1) / max(1, fewest // stages))
    fits = [Fit(levels[0], largest(levels[0]))]
    for recomputed in levels[1:]:
        if not 0 < fits[-1].group < enough or len(fits) == MAX_FITS:
            break
        if (group := largest(recomputed)) > fits[-1].group:
            fits.append(Fit(recomputed, group))
    return fits


def whole_recomputation(shape: JobShape, whole: int, guests: int) -> Recomputed:
    """Return the least that the full replicas must recompute."""
    profile = _profile(shape)
    peak = partial(_peak_with, shape, whole, guests)
    if whole >= shape.replicas:
        return NOTHING
    is_measured = whole >= (profile.replicas or inf)
    if not guests and (is_measured or peak(NOTHING) + profile.cached <= profile.total):
        return NOTHING
    return _least(_levels(shape), peak, profile.usable)


def guest_recomputation(shape: JobShape, size: GuestSize) -> Recomputed:
    """Return the least that a guest must recompute."""
    return _least(_levels(shape, size), partial(guest_peak, shape, size, 0), _profile(shape).usable)


def _least(
    levels: Sequence[Recomputed], peak: Callable[[Recomputed], int], usable: float
) -> Recomputed:
    """Return the first of the `levels` with which the `peak` fits, or else one that comes close."""
    if len(levels) == 1 or peak(NOTHING) <= usable:
        return NOTHING
    if peak(levels[-1]) > usable:
        return min(NOTHING, levels[-1], key=peak)
    return next(level for level in levels[1:] if peak(level) <= usable)


def _levels(shape: JobShape, size: GuestSize | None = None) -> list[Recomputed]:
    """Return what a guest, or else a full replica, may recompute, from the cheapest on."""
    rules = shape.megatron
    model = shape.megatron.model
    if model is None or rules.memory is None or rules.why_no_recomputation:
        return [NOTHING]
    # The schedule that overlaps the experts' communication bypasses Megatron's recomputation.
    if model.recomputed_layers or (model.ep_overlap and size is None):
        return [NOTHING]
    levels = (Recomputed(model.can_free_swiglu, n) for n in range(_load(shape, size).layers + 1))
    return [NOTHING, *filter(None, levels)]


def largest_group(
    shape: JobShape, whole: int, guests: int = 0, recomputed: Recomputed = NOTHING
) -> int:
    """Return the largest microbatch group that fits the full replicas (`Interleaving.largest`)."""
    groups = _groups(shape, None)
    profile = shape.megatron.memory
    if profile is None or not groups:
        return groups[-1] if groups else 0
    share = _share(shape, whole)

    def activations(group: int) -> float:
        schedule = _schedule(shape, share, group, recomputed)._replace(group=group)
        return _measured(shape, _activations(shape, schedule))

    # A larger group can even save memory, if it spares a short step its dummy microbatches.
    usable = max(profile.usable - _whole_at_rest(shape, whole, guests), activations(groups[0]))
    if activations(groups[-1]) <= usable:
        return groups[-1]
    return groups[bisect_right(groups, usable, key=activations) - 1]


def largest_guest_group(shape: JobShape, size: GuestSize, recomputed: Recomputed = NOTHING) -> int:
    """Return the largest microbatch group that fits a guest (`Interleaving.largest`)."""
    groups = _groups(shape, size)
    profile = shape.megatron.memory
    if profile is not None:
        peak = partial(guest_peak, shape, size, recomputed=recomputed)
        groups = groups[: bisect_right(groups, profile.usable, key=peak)]
    return groups[-1] if groups else 0


def _groups(shape: JobShape, size: GuestSize | None) -> range:
    """Return the usual microbatch group and the larger ones that the planner may choose."""
    stages, group, _ = interleaving_of(shape, size)
    if not group or shape.megatron.keeps_microbatch_group:
        return range(0)
    # A group of twice the stages could be cut in two.
    return range(group, max(group + 1, 2 * stages))


def _above_setting(state: int, limit: int) -> str:
    return f"{state} bytes per GPU, above cluster.device_memory_bytes ({limit})"


def _above_gpu(peak: float, usable: float) -> str:
    return f"{peak / 2**20:,.0f} MiB per GPU, but only {usable / 2**20:,.0f} MiB are usable"


# Estimates for the fullest GPU, in bytes.


def whole_bytes(shape: JobShape, whole: int, guests: int = 0) -> int:
    """Return a full replica's state, or 0 if the model's sizes are unknown."""
    return round(sum(_whole_state(shape, whole, guests)))


def snapshot_bytes(shape: JobShape) -> int:
    """Return a rank's shard of the healthy job's snapshot, or 0 if the sizes are unknown."""
    if (model := shape.megatron.model) is None:
        return 0
    return round(model.optimizer_bytes * model.shard(_load(shape).parameters, shape.replicas))


def guest_bytes(shape: JobShape, size: GuestSize) -> int:
    """Return a guest's state, which has no optimizer, or 0 if the model's sizes are unknown."""
    if (model := shape.megatron.model) is None:
        return 0
    parameters = sum(_load(shape, size).parameters)
    return round((model.guest_weight_bytes + model.gradient_bytes) * parameters) + STAGING_BYTES


def whole_peak(
    shape: JobShape, whole: int, guests: int = 0, schedule: Schedule | None = None
) -> int:
    """Return a full replica's peak. Without a `schedule`, the full replicas run the whole batch."""
    if schedule is None:
        return _peak_with(shape, whole, guests, NOTHING)
    activations = _measured(shape, _activations(shape, schedule))
    return round(_whole_at_rest(shape, whole, guests) + activations)


def _peak_with(shape: JobShape, whole: int, guests: int, recomputed: Recomputed) -> int:
    largest = largest_group(shape, whole, guests, recomputed)
    schedule = _schedule(shape, _share(shape, whole), largest, recomputed)
    # With guests or a tolerance, a step may be smaller, and then have the script's larger group.
    group = max(schedule.group, shape.megatron.microbatch_group)
    return whole_peak(shape, whole, guests, schedule._replace(group=group))


def guest_peak(
    shape: JobShape, size: GuestSize, group: int = 0, recomputed: Recomputed = NOTHING
) -> int:
    """Return a guest's peak with this microbatch group, however many microbatches it runs."""
    profile = _profile(shape)
    load = _load(shape, size)
    per_parameter = profile.other_state / sum(_load(shape).parameters)
    if (model := shape.megatron.model) is not None:
        per_parameter += model.guest_weight_bytes + profile.trained * model.gradient_bytes
    state = per_parameter * sum(load.parameters) + STAGING_BYTES
    activations = _measured(shape, _activations(shape, Schedule(inf, group, recomputed), size))
    return round(profile.outside + _link_bytes(1) + state + activations)


def _whole_at_rest(shape: JobShape, whole: int, guests: int) -> float:
    """Return all that a full replica's GPU holds between two steps."""
    profile = _profile(shape)
    weights, for_training = _whole_state(shape, whole, guests)
    state = weights + profile.trained * for_training + profile.other_state
    return profile.outside + _link_bytes(guests) + state


def _whole_state(shape: JobShape, whole: int, guests: int) -> tuple[float, float]:
    """Return a full replica's weights, and the rest of its state."""
    if (model := shape.megatron.model) is None:
        return 0.0, 0.0
    held = _load(shape).parameters
    buffers = model.weight_bytes + model.gradient_bytes * guests if guests else 0
    shard = (model.optimizer_bytes + buffers) * model.shard(held, whole)
    return model.weight_bytes * sum(held), model.gradient_bytes * sum(held) + shard


def _link_bytes(guests: int) -> int:
    return LINK_BYTES + guests * LINK_BYTES_PER_GUEST if guests else 0


def _activations(shape: JobShape, schedule: Schedule, size: GuestSize | None = None) -> float:
    """Return the estimated activations of a guest, or else of a full replica."""
    stages, group, _ = interleaving_of(shape, size)
    schedule = schedule._replace(group=schedule.group or group or stages)
    peak = peak_activations(_load(shape, size), stages, (size or shape).chunks, schedule)
    return peak * shape.micro_batch_size / shape.megatron.context


def _measured(shape: JobShape, activations: float) -> float:
    return _profile(shape).activations * activations


def _load(shape: JobShape, size: GuestSize | None = None) -> Load:
    """Return the load of a rank in a guest of this size, or else in a full replica."""
    if (model := shape.megatron.model) is None:
        return Load.unknown(shape.tensor / size.degree if size else 1.0)
    return load_of(model, shape.stages, size)


def _share(shape: JobShape, whole: int) -> float:
    return shape.global_batch_size / shape.micro_batch_size * shape.megatron.context / whole


def _schedule(
    shape: JobShape, microbatches: float, largest: int, recomputed: Recomputed
) -> Schedule:
    """Return how a replica runs its share of the microbatches, with groups up to `largest`."""
    interleaving = interleaving_of(shape, None, largest)
    count = interleaving.padded(ceil(microbatches))
    return Schedule(count, interleaving.group_for(count), recomputed)


def _profile(shape: JobShape) -> MemoryProfile:
    return shape.megatron.memory or _UNMEASURED


# Measurements.


def profile_of(shape: JobShape, plan: Plan, reading: MemoryReading) -> MemoryProfile:
    """Return the corrections with which the estimate for `plan` equals a full replica's reading."""
    whole = len(plan.full_tp_replicas)
    guests = len(plan.guests)
    weights, for_training = _whole_state(shape, whole, guests)
    trained = min(1.0, max(0.0, reading.resting - weights) / for_training) if for_training else 1.0
    schedule = _fullest_schedule(shape, plan, reading.samples)
    margin = max(reading.cached, FRAGMENTATION * reading.total)
    return MemoryProfile(
        total=float(reading.total),
        usable=float(reading.total - min(reading.free, margin)),
        outside=float(reading.outside - _link_bytes(guests)),
        other_state=reading.resting - weights - trained * for_training,
        trained=trained,
        activations=(reading.peak - reading.resting) / _activations(shape, schedule),
        replicas=None if schedule.recomputed else whole,
        cached=float(reading.cached),
    )


def allocations(shape: JobShape, plan: Plan) -> tuple[int, int, int]:
    """Return what torch can allocate under `plan`, and its peak in a full replica and in a guest.

    The peaks predict `torch.cuda.max_memory_allocated`. The shape must have a measurement.
    """
    profile = _profile(shape)
    guests = len(plan.guests)
    megatron_part = plan.megatron
    # A repeated step may be larger than the plan's others.
    caught_up = max(
        [megatron_part.caught_up, *(more for _, _, more in megatron_part.deferred_before)]
    )
    samples = sum(plan.batch_split) + (megatron_part.deferred + caught_up) * shape.micro_batch_size
    schedule = _fullest_schedule(shape, plan, samples)
    outside = round(profile.outside) + _link_bytes(guests)
    of_whole = whole_peak(shape, len(plan.full_tp_replicas), guests, schedule) - outside
    of_guests = 0
    for guest in plan.guests:
        size = size_of(shape, plan, guest)
        count = guest.microbatches
        group = interleaving_of(shape, size, count).group_for(count)
        peak = guest_peak(shape, size, group, guest.recomputed)
        of_guests = max(of_guests, peak - round(profile.outside) - _link_bytes(1))
    return round(profile.total) - outside, of_whole, of_guests


def _fullest_schedule(shape: JobShape, plan: Plan, samples: int) -> Schedule:
    """Return the schedule with the highest peak among the steps of up to `samples` under `plan`."""
    sizes = samples, min(samples, sum(plan.batch_split))
    schedules = (_planned_schedule(shape, plan, size) for size in sizes)
    return max(schedules, key=partial(_activations, shape))


def _planned_schedule(shape: JobShape, plan: Plan, samples: int) -> Schedule:
    """Return how the full replicas of `plan` run a step of `samples`, even if it planned others."""
    planned = sum(plan.batch_split)
    size = shape.micro_batch_size
    of_guests = sum(len(guest.replicas) * guest.microbatches for guest in plan.guests)
    left = samples // size * shape.megatron.context - of_guests * min(samples, planned) / planned
    change = (samples - planned) // size - plan.megatron.deferred
    share = max(1.0, left / len(plan.full_tp_replicas))
    return _schedule(shape, share, *plan.megatron.schedule_for(change))
