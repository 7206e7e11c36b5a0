"""The split of a step's microbatches on Megatron's loop, and the step's duration. Pure.

All full-TP replicas run the same number of microbatches, and those with fewer real ones add dummy
microbatches. So reduced-TP replicas (guests) shorten a step only if they take enough for every
full-TP replica to run one microbatch less. With train.batch_tolerance, the job can instead defer
the last few microbatches to the next step.

A pipeline with `m` microbatches takes `m + (stages - 1) / chunks`. A reduced-TP replica takes that
time multiplied by its relative microbatch time, plus the time of its transfers
(`elastic.planning.megatron.guest_costs`). The slowest replica determines the step time.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

from everstep.elastic.planning.job_shape import JobShape
from everstep.elastic.planning.megatron.full_replicas import rules_of
from everstep.elastic.planning.megatron.guest_costs import (
    GuestSize,
    guest_sizes,
    pace,
    transfer_time,
)
from everstep.elastic.planning.megatron.memory import largest_group, largest_guest_group
from everstep.elastic.planning.megatron.module_choice import least_throughput
from everstep.elastic.planning.placement import Row
from everstep.elastic.protocol.interleaving import Interleaving
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.protocol.snapshots import Guest
from everstep.health.events import DeviceId

BISECTIONS = 40
"""The number of bisection steps, enough to separate the times of any two microbatch counts."""
LARGEST_TOLERANCE = 0.5
"""The largest value that train.batch_tolerance accepts."""
ROUNDING = 1e-9
"""A fraction of a microbatch that is larger than any floating-point error."""


@dataclass(frozen=True, slots=True)
class Step:
    """The split of a step between full replicas and guests, and its estimated timing.

    Times are relative to a step of the job without failures.
    """

    microbatches: tuple[int, ...]
    """The microbatches per replica of each guest."""
    whole_microbatches: int
    """The microbatches that each full replica runs, including dummy microbatches."""
    dummies: int
    """The dummy microbatches of all full replicas together."""
    group: int
    """The full replicas' group in the interleaved schedule, or 0 for the script's own."""
    deferred: int
    """The microbatches of the global batch that are left for the next step."""
    whole_time: float
    guest_times: tuple[float, ...]
    throughput: float
    """The samples per second, relative to the job without failures."""

    @property
    def time(self) -> float:
        """The time of the step, which is that of its slowest replica."""
        return max((self.whole_time, *self.guest_times))


class _Runner(NamedTuple):
    """The timing model of all full-TP replicas, or of one group of reduced-TP replicas.

    `streams` is their data-parallel size: the number of replicas divided by the CP size. Each
    data-parallel rank runs at least `fewest` microbatches, and takes the time `fixed + pace *
    microbatches`.
    """

    streams: int
    pace: float
    fixed: float
    interleaving: Interleaving
    fewest: int = 0

    def time(self, microbatches: int) -> float:
        return self.fixed + self.pace * microbatches if microbatches else 0.0

    def each(self, microbatches: int) -> int:
        """Return how many each data-parallel rank runs of these, including dummy microbatches."""
        return self.interleaving.padded(-(-microbatches // self.streams))

    def most(self, time: float) -> int:
        """Return how many microbatches each data-parallel rank can run within `time`."""
        fitting = int((time - self.fixed) / self.pace + ROUNDING)
        return max(self.fewest, self.interleaving.runnable(fitting))


def plan_step(shape: JobShape, whole: int, guests: Sequence[GuestSize] = ()) -> Step:
    """Split the microbatches among `whole` full-TP replicas and the reduced-TP ones in `guests`.

    The split gives the highest throughput. Guests take no more microbatches than necessary,
    because their speed is only an estimate. Those that are not needed get none, unless
    `keeps_every_guest` is set.
    """
    world = _world(shape, whole, largest_group(shape, whole, len(guests)))
    runners, total = _guests(shape, whole, guests), _total(shape)
    exact = _timed(shape, world, runners, _guest_counts(total, world, runners), 0)
    if not (deferrable := _deferrable(shape, whole)):
        return exact
    # The largest batch with which no full replica waits or runs a dummy microbatch.
    each = exact.whole_microbatches
    if exact.whole_time == exact.time:
        each = world.interleaving.runnable(each - 1)
    time = world.time(each)
    smaller = sum(runner.streams * runner.most(time) for runner in (world, *runners))
    if time < _healthy_time(shape) or not 0 < total - smaller <= deferrable:
        return exact
    counts = [runner.most(time) for runner in runners]
    tolerant = _timed(shape, world, runners, counts, total - smaller)
    return tolerant if tolerant.throughput > exact.throughput + ROUNDING else exact


def tolerance_hint(shape: JobShape, whole: int, guests: Sequence[GuestSize]) -> str:
    """Say what a larger train.batch_tolerance would gain with these replicas, if anything."""
    present = plan_step(shape, whole, guests).throughput
    step = plan_step(replace(shape, batch_tolerance=LARGEST_TOLERANCE), whole, guests)
    if round(step.throughput, 3) <= round(present, 3):
        return ""
    tolerance = math.ceil(100 * step.deferred / _total(shape)) / 100
    samples = shape.global_batch_size - step.deferred * shape.micro_batch_size
    return (
        f"train.batch_tolerance={tolerance:g} would raise the throughput from {present:.1%} to "
        f"{step.throughput:.1%}, with {samples} of {shape.global_batch_size} samples in a step"
    )


def running_step(shape: JobShape, plan: Plan) -> Step:
    """Estimate the step time of `plan`, with the current speed of its reduced-TP replicas.

    The plan's split of the microbatches is kept.
    """
    sizes = guest_sizes(plan)
    assert plan.snapshots is not None
    whole, counts = len(plan.full_tp_replicas), [guest.microbatches for guest in plan.guests]
    world = _world(shape, whole, plan.snapshots.microbatch_group)
    return _timed(shape, world, _guests(shape, whole, sizes), counts, plan.snapshots.deferred)


def _world(shape: JobShape, whole: int, largest: int) -> _Runner:
    """Return the timing model of `whole` full replicas, whose groups may be up to `largest`."""
    rules = rules_of(shape)
    interleaving = Interleaving(shape.stages, rules.microbatch_group, largest)
    return _Runner(whole // rules.context, 1.0, _bubble(shape), interleaving)


def _guests(shape: JobShape, whole: int, guests: Sequence[GuestSize]) -> list[_Runner]:
    """Return the timing model of each guest."""
    rules = rules_of(shape)

    def runner(size: GuestSize) -> _Runner:
        slowness, largest = pace(shape, size), largest_guest_group(shape, size)
        interleaving = Interleaving(shape.stages, rules.microbatch_group, largest)
        return _Runner(
            streams=size.replicas // rules.context,
            pace=slowness,
            fixed=slowness * _bubble(shape) + transfer_time(shape, size, whole, len(guests)),
            interleaving=interleaving,
            fewest=interleaving.padded(1) if rules.keeps_every_guest else 0,
        )

    by_size = {size: runner(size) for size in set(guests)}
    return [by_size[size] for size in guests]


def _timed(
    shape: JobShape, world: _Runner, guests: Sequence[_Runner], counts: Sequence[int], deferred: int
) -> Step:
    """Estimate a step in which the guests run these numbers of microbatches."""
    batch, healthy = _total(shape) - deferred, _healthy_time(shape)
    left = batch - sum(guest.streams * count for guest, count in zip(guests, counts, strict=True))
    each = world.each(left)
    group = world.interleaving.group_for(each)
    times = [guest.time(count) for guest, count in zip(guests, counts, strict=True)]
    return Step(
        microbatches=tuple(counts),
        whole_microbatches=each,
        dummies=each * world.streams - left,
        group=0 if group == world.interleaving.group else group,
        deferred=deferred,
        whole_time=world.time(each) / healthy,
        guest_times=tuple(time / healthy for time in times),
        throughput=batch / _total(shape) * healthy / max([world.time(each), *times]),
    )


def slowed_time(
    shape: JobShape, rows: Mapping[int, Row], slowness: Mapping[DeviceId, float]
) -> float:
    """Return the time per sample of a placement with slow GPUs, relative to the healthy job.

    `slowness` has the factor by which each slow GPU takes longer. A slow GPU in a full-TP replica
    delays all full-TP replicas. A slow GPU in a reduced-TP replica delays only that replica's
    group.
    """
    if rules_of(shape).modules:
        slowest = max(slowness.get(row[0].member.device, 1.0) for row in rows.values())
        return slowest / least_throughput(shape, rows)
    together = rules_of(shape).replicas_together
    groups: defaultdict[int, list[Row]] = defaultdict(list)
    for replica, row in rows.items():
        groups[replica // together].append(row)
    whole, guests = list[float](), list[tuple[GuestSize, float]]()
    for group in groups.values():
        size = GuestSize(len(group), len(group[0]) // shape.stages)
        slowest = max(slowness.get(member.device, 1.0) for row in group for _, member in row)
        if size == (together, shape.tensor):
            whole.append(slowest)
        else:
            guests.append((size, slowest))
    step = plan_step(shape, len(whole) * together, [size for size, _ in guests])
    slowed = (time * slow for time, (_, slow) in zip(step.guest_times, guests, strict=True))
    return max([step.whole_time * max(whole), *slowed]) / (1 - step.deferred / _total(shape))


def _guest_counts(total: int, world: _Runner, guests: Sequence[_Runner]) -> list[int]:
    """Return the fewest microbatches for each guest that give the shortest step of `total`."""
    if not guests:
        return []
    kinds = Counter(guests)

    def of_guests(time: float) -> int:
        return sum(number * kind.streams * kind.most(time) for kind, number in kinds.items())

    def of_all(time: float) -> int:
        return world.streams * world.most(time) + of_guests(time)

    step_time = _earliest(lambda time: of_all(time) >= total, world.time(world.each(total) + 1))
    needed = total - world.streams * world.most(step_time)
    guest_time = _earliest(lambda time: of_guests(time) >= needed, step_time)
    counts, surplus = [guest.most(guest_time) for guest in guests], of_guests(guest_time) - needed
    # Guests of one size reach each count at the same time, but not all of them need to reach it.
    for index, guest in reversed(list(enumerate(guests))):
        fewer = max(guest.fewest, guest.interleaving.runnable(counts[index] - 1))
        if (spared := guest.streams * (counts[index] - fewer)) <= surplus:
            counts[index], surplus = fewer, surplus - spared
    return counts


def _earliest(suffices: Callable[[float], bool], latest: float) -> float:
    """Find by bisection the smallest time from 0 to `latest` for which `suffices(time)` is true.

    `suffices(latest)` must be true.
    """
    too_early = 0.0
    for _ in range(BISECTIONS):
        middle = (too_early + latest) / 2
        too_early, latest = (too_early, middle) if suffices(middle) else (middle, latest)
    return latest


def _total(shape: JobShape) -> int:
    return shape.global_batch_size // shape.micro_batch_size


def _deferrable(shape: JobShape, whole: int) -> int:
    """Return how many microbatches a job with `whole` full replicas may defer to the next step."""
    if rules_of(shape).why_exact_batch:
        return 0
    samples = shape.global_batch_size - shape.fewest_samples(whole * shape.tensor)
    return samples // shape.micro_batch_size


def _bubble(shape: JobShape) -> float:
    return (shape.stages - 1) / shape.chunks


def _healthy_time(shape: JobShape) -> float:
    world = _world(shape, shape.replicas, largest_group(shape, shape.replicas, 0))
    return world.time(world.each(_total(shape)))


def split_samples(
    shape: JobShape, rows: Mapping[int, Row], guests: Sequence[Guest], deferred: int
) -> tuple[int, ...]:
    """Return the number of samples of each replica, without dummy microbatches.

    The samples of a CP group are divided among its replicas, so that the counts add up to the
    step's batch.
    """
    context = rules_of(shape).context
    counts = {replica: guest.microbatches for guest in guests for replica in guest.replicas}
    whole = sorted(rows.keys() - counts.keys())
    left = _total(shape) - deferred - sum(counts.values()) // context
    counts.update(zip(whole[::context], _even_parts(left, len(whole) // context), strict=True))
    return tuple(
        share
        for first in sorted(rows)[::context]
        for share in _even_parts(counts[first] * shape.micro_batch_size, context)
    )


def _even_parts(total: int, parts: int) -> list[int]:
    share, larger = divmod(total, parts)
    return [share + (part < larger) for part in range(parts)]
