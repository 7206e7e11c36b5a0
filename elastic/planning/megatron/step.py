"""The split of a step's microbatches on Megatron's loop, and the step's duration. Pure.

All full-TP replicas run the same number of microbatches, and those with fewer real ones add dummy
microbatches. So reduced-TP replicas (guests) shorten a step only if they take enough for every
full-TP replica to run one microbatch less.

A pipeline with `m` microbatches takes `m + (stages - 1) / chunks`. A reduced-TP replica takes that
time multiplied by its relative microbatch time, plus the time of its transfers
(`elastic.planning.megatron.guest_costs`). The slowest replica determines the step time.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from everstep.elastic.planning.job_shape import JobShape
from everstep.elastic.planning.megatron.full_replicas import rules_of
from everstep.elastic.planning.megatron.guest_costs import GuestSize, pace, transfer_time
from everstep.elastic.planning.megatron.module_choice import least_throughput
from everstep.elastic.planning.placement import Row
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.protocol.snapshots import Guest
from everstep.health.events import DeviceId

BISECTIONS = 40
"""The number of bisection steps, enough to separate the times of any two microbatch counts."""


@dataclass(frozen=True, slots=True)
class Step:
    """The estimated timing of a step that full-TP and reduced-TP replicas share.

    `microbatches` (per replica) and `guest_times` have one item for each group of reduced-TP
    replicas. `whole_time` is the time of the full-TP replicas. Times are relative to a step of the
    job without failures.
    """

    microbatches: tuple[int, ...]
    whole_time: float
    guest_times: tuple[float, ...]
    throughput: float


class _Runner(NamedTuple):
    """The timing model of all full-TP replicas, or of one group of reduced-TP replicas.

    `streams` is their data-parallel size: the number of replicas divided by the CP size. Each
    data-parallel rank runs at least `fewest` microbatches, and takes the time `fixed + pace *
    microbatches`.
    """

    streams: int
    pace: float
    fixed: float
    fewest: int = 0

    def time(self, microbatches: int) -> float:
        return self.fixed + self.pace * microbatches if microbatches else 0.0


def plan_step(shape: JobShape, whole: int, guests: Sequence[GuestSize] = ()) -> Step:
    """Split the microbatches among `whole` full-TP replicas and the reduced-TP ones in `guests`.

    The split gives the shortest step. Reduced-TP replicas take no more microbatches than necessary,
    because their speed is only an estimate. Those that are not needed get none, unless
    `keeps_every_guest` is set.
    """
    world, runners = _runners(shape, whole, guests)
    return _timed(shape, world, runners, _guest_counts(shape, world, runners) if guests else [])


def running_step(shape: JobShape, plan: Plan) -> Step:
    """Estimate the step time of `plan`, with the current speed of its reduced-TP replicas.

    The plan's split of the microbatches is kept.
    """
    degrees = {replica.replica: replica.degree for replica in plan.layout.replicas}
    sizes = [GuestSize(len(guest.replicas), degrees[guest.replicas[0]]) for guest in plan.guests]
    world, runners = _runners(shape, len(plan.full_tp_replicas), sizes)
    return _timed(shape, world, runners, [guest.microbatches for guest in plan.guests])


def _runners(
    shape: JobShape, whole: int, guests: Sequence[GuestSize]
) -> tuple[_Runner, list[_Runner]]:
    """Return the timing models of the full-TP replicas and of each group of reduced-TP replicas."""
    rules = rules_of(shape)
    bubble = (shape.stages - 1) / shape.chunks
    world = _Runner(whole // rules.context, 1.0, bubble)
    fewest = (rules.microbatch_group or 1) if rules.keeps_every_guest else 0
    by_size = {
        size: _Runner(
            streams=size.replicas // rules.context,
            pace=pace(shape, size),
            fixed=pace(shape, size) * bubble + transfer_time(shape, size, whole, len(guests)),
            fewest=fewest,
        )
        for size in set(guests)
    }
    return world, [by_size[size] for size in guests]


def _timed(
    shape: JobShape, world: _Runner, runners: Sequence[_Runner], counts: Sequence[int]
) -> Step:
    """Estimate the step time if the reduced-TP replicas run these numbers of microbatches."""
    rules, total = rules_of(shape), _total(shape)
    left = total - sum(
        runner.streams * count for runner, count in zip(runners, counts, strict=True)
    )
    whole_time = world.time(_padded(shape, left, world.streams))
    times = [runner.time(count) for runner, count in zip(runners, counts, strict=True)]
    full = world.time(_padded(shape, total, shape.replicas // rules.context))
    relative = tuple(time / full for time in times)
    return Step(tuple(counts), whole_time / full, relative, full / max([whole_time, *times]))


def slowed_time(
    shape: JobShape, rows: Mapping[int, Row], slowness: Mapping[DeviceId, float]
) -> float:
    """Return the step time of a placement with slow GPUs, relative to the healthy job.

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
    return max([step.whole_time * max(whole), *slowed])


def _guest_counts(shape: JobShape, world: _Runner, guests: Sequence[_Runner]) -> list[int]:
    total, kinds = _total(shape), Counter(guests)

    def most(runner: _Runner, time: float) -> int:
        return max(runner.fewest, _runnable(shape, int((time - runner.fixed) / runner.pace)))

    def of_guests(time: float) -> int:
        return sum(number * kind.streams * most(kind, time) for kind, number in kinds.items())

    def of_all(time: float) -> int:
        return world.streams * most(world, time) + of_guests(time)

    alone = world.time(_padded(shape, total, world.streams) + 1)
    step_time = _earliest(lambda time: of_all(time) >= total, alone)
    needed = total - world.streams * most(world, step_time)
    guest_time = _earliest(lambda time: of_guests(time) >= needed, step_time)
    counts, surplus = [most(guest, guest_time) for guest in guests], of_guests(guest_time) - needed
    # Guests of one size reach each count at the same time, but not all of them need to reach it.
    for index, guest in reversed(list(enumerate(guests))):
        fewer = max(guest.fewest, _runnable(shape, counts[index] - 1))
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


def _runnable(shape: JobShape, most: int) -> int:
    """Return the largest microbatch count up to `most` that Megatron's schedule accepts, or 0.

    The interleaved schedule needs one full group of microbatches, and rejects a last group that is
    shorter than the pipeline.
    """
    group = rules_of(shape).microbatch_group
    if most < max(1, group):
        return 0
    return most - most % group if group and most % group < shape.stages else most


def _padded(shape: JobShape, microbatches: int, streams: int) -> int:
    """Divide `microbatches` among `streams` data-parallel ranks, and return the count per rank.

    The count includes the dummy microbatches that make it equal on all ranks and valid for the
    pipeline schedule.
    """
    count, group = -(-microbatches // streams), rules_of(shape).microbatch_group
    if group and 0 < count % group < shape.stages:
        count += shape.stages - count % group
    return max(count, group)


def whole_microbatches(shape: JobShape, whole: int, guests: Sequence[Guest]) -> tuple[int, int]:
    """Return the microbatches that the replicas at full TP run, in total and per replica.

    These are the microbatches that the reduced-TP replicas in `guests` do not take. `whole` is the
    number of replicas at full TP. The count per replica includes dummy microbatches.
    """
    context = rules_of(shape).context
    taken = sum(len(guest.replicas) // context * guest.microbatches for guest in guests)
    return _total(shape) - taken, _padded(shape, _total(shape) - taken, whole // context)


def split_samples(
    shape: JobShape, rows: Mapping[int, Row], guests: Sequence[Guest]
) -> tuple[int, ...]:
    """Return the number of samples of each replica, without dummy microbatches.

    The samples of a CP group are divided among its replicas, so that the counts add up to the
    global batch size.
    """
    context = rules_of(shape).context
    counts = {replica: guest.microbatches for guest in guests for replica in guest.replicas}
    whole = sorted(rows.keys() - counts.keys())
    left = whole_microbatches(shape, len(whole), guests)[0]
    counts.update(zip(whole[::context], _even_parts(left, len(whole) // context), strict=True))
    return tuple(
        share
        for first in sorted(rows)[::context]
        for share in _even_parts(counts[first] * shape.micro_batch_size, context)
    )


def _even_parts(total: int, parts: int) -> list[int]:
    share, larger = divmod(total, parts)
    return [share + (part < larger) for part in range(parts)]
