"""The split of a step's microbatches, and the step's duration. Pure.

All full replicas run the same number of microbatches, and those with fewer real ones add dummy
microbatches. So guests shorten a step only if they take enough for every full replica to run one
microbatch less. With train.batch_tolerance, the job can instead alternate between a smaller and a
larger batch that need no dummies (`elastic.protocol.deferral`).

The slowest replica determines the step time (`elastic.planning.costs.timing`).
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial

from everstep.elastic.planning.costs.cuda_graphs import why_eager
from everstep.elastic.planning.costs.guest_costs import (
    guest_size,
    size_of,
)
from everstep.elastic.planning.costs.guest_sizes import best_first
from everstep.elastic.planning.costs.memory import (
    Fit,
    guest_fits,
    guest_memory_problem,
    whole_fits,
)
from everstep.elastic.planning.costs.timing import (
    ROUNDING,
    Run,
    Runner,
    guest_runner,
    whole_runner,
)
from everstep.elastic.planning.placing.module_choice import least_throughput
from everstep.elastic.planning.placing.placement import Row, stages_in
from everstep.elastic.planning.shape.job_shape import JobShape
from everstep.elastic.planning.shape.model_sizes import GuestSize
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.protocol.snapshots import Guest
from everstep.health.events import DeviceId

BISECTIONS = 40
"""The number of bisection steps, enough to separate the times of any two microbatch counts."""
LARGEST_TOLERANCE = 0.5
"""The largest value that train.batch_tolerance accepts."""


@dataclass(frozen=True, slots=True)
class Step:
    """The split of a step between full replicas and guests, and its estimated timing.

    Times are relative to a step of the job without failures.
    """

    whole: Run
    guests: tuple[Run, ...]
    dummies: int
    """The dummy microbatches of all full replicas together."""
    deferred: int
    """The microbatches of the global batch that are left for later. Negative when catching up."""
    catch_up: Step | None = None
    """The larger step that runs whenever enough has been deferred."""
    why_eager: str = ""
    """The reason why the full replicas lose their CUDA graphs, if they do."""

    @property
    def time(self) -> float:
        """The time of the step, which is that of its slowest replica."""
        return max(run.time for run in (self.whole, *self.guests))

    @property
    def microbatches(self) -> tuple[int, ...]:
        """The microbatches per replica of each guest."""
        return tuple(run.microbatches for run in self.guests)

    @property
    def caught_up(self) -> int:
        """The microbatches by which `catch_up` exceeds the global batch."""
        return -self.catch_up.deferred if self.catch_up else 0

    @property
    def throughput(self) -> float:
        """The samples per second in the long run, relative to the job without failures."""
        if self.catch_up is None:
            return 1 / self.time
        larger = self.deferred / (self.deferred + self.caught_up)
        return 1 / ((1 - larger) * self.time + larger * self.catch_up.time)


def plan_step(shape: JobShape, whole: int, guests: Sequence[GuestSize] = ()) -> Step:
    """Split the microbatches among `whole` full replicas and the `guests`.

    The split gives the highest throughput. Guests take no more microbatches than necessary,
    because their speed is only an estimate. Those that are not needed get none, unless
    `keeps_every_guest` is set.
    """
    world = whole_runner(shape, whole, whole_fits(shape, whole, len(guests)))
    total = _total(shape)
    by_size = {
        size: guest_runner(shape, size, guest_fits(shape, size), whole, len(guests))
        for size in set(guests)
    }
    runners = [by_size[size] for size in guests]
    split = _timed(shape, world, runners, _guest_counts(total, world, runners), 0)
    exact = _with_lost_graphs(shape, whole, split)
    if not (tolerated := _tolerated(shape, whole)):
        return exact
    # The largest batch below it with which no full replica waits or runs a dummy microbatch.
    healthy = _healthy_time(shape)
    time = world.run(world.most_before(split.time * healthy)).time
    deferred = total - sum(runner.streams * runner.most(time) for runner in (world, *runners))
    if time < healthy or not 0 < deferred <= tolerated:
        return exact
    with_deferred = partial(_timed, shape, world, runners, [it.most(time) for it in runners])
    # Real microbatches take the place of the dummies that the global batch would have.
    if not (caught_up := min(tolerated, with_deferred(0).dummies)):
        return exact
    tolerant = replace(with_deferred(deferred), catch_up=with_deferred(-caught_up))
    tolerant = _with_lost_graphs(shape, whole, tolerant)
    return tolerant if tolerant.throughput > exact.throughput + ROUNDING else exact


def batch_sizes(shape: JobShape, step: Step) -> str:
    """Describe the two batch sizes of a step that defers samples."""
    batch = shape.global_batch_size
    size = shape.micro_batch_size
    smaller = batch - step.deferred * size
    larger = batch + step.caught_up * size
    return f"steps of {smaller} or {larger} samples instead of {batch}"


def tolerance_hint(shape: JobShape, whole: int, guests: Sequence[GuestSize]) -> str:
    """Say what a larger train.batch_tolerance would gain with these replicas, if anything."""
    present = plan_step(shape, whole, guests).throughput
    step = plan_step(replace(shape, batch_tolerance=LARGEST_TOLERANCE), whole, guests)
    if round(step.throughput, 3) <= round(present, 3):
        return ""
    tolerance = math.ceil(100 * max(step.deferred, step.caught_up) / _total(shape)) / 100
    return (
        f"train.batch_tolerance={tolerance:g} would raise the throughput from {present:.1%} to "
        f"{step.throughput:.1%}, with {batch_sizes(shape, step)}"
    )


def running_step(shape: JobShape, plan: Plan) -> Step:
    """Estimate the steps of `plan` as it has split them, with the current speed of its guests."""
    megatron_part = plan.megatron
    whole = len(plan.full_tp_replicas)

    def runner(guest: Guest) -> Runner:
        fit = Fit(guest.recomputed, guest.microbatches)
        return guest_runner(shape, size_of(shape, plan, guest), [fit], whole, len(plan.guests))

    runners = [*map(runner, plan.guests)]
    counts = [guest.microbatches for guest in plan.guests]

    def with_deferred(deferred: int) -> Step:
        group, recomputed = megatron_part.schedule_for(-deferred)
        world = whole_runner(shape, whole, [Fit(recomputed, group)])
        return _timed(shape, world, runners, counts, deferred)

    catch_up = with_deferred(-megatron_part.caught_up) if megatron_part.caught_up else None
    step = replace(with_deferred(megatron_part.deferred), catch_up=catch_up)
    return _with_lost_graphs(shape, whole, step)


def _with_lost_graphs(shape: JobShape, whole: int, step: Step) -> Step:
    """Slow down those parts of a shrunken job's step that run without its CUDA graphs."""
    rules = shape.megatron
    if rules.cuda_graphs is None or whole == shape.replicas:
        return step

    def eager(run: Run) -> Run:
        return run._replace(time=run.time * rules.eager_ratio)

    why = why_eager(
        rules.cuda_graphs,
        Fit(step.whole.recomputed, step.whole.group),
        has_dummies=bool(step.dummies),
        has_guests=any(step.microbatches),
        batch_varies=bool(step.deferred),
    )
    return replace(
        step,
        whole=eager(step.whole) if why else step.whole,
        guests=tuple(map(eager, step.guests)),
        catch_up=step.catch_up and _with_lost_graphs(shape, whole, step.catch_up),
        why_eager=why,
    )


def _timed(
    shape: JobShape, world: Runner, guests: Sequence[Runner], counts: Sequence[int], deferred: int
) -> Step:
    """Estimate a step in which the guests run these numbers of microbatches."""
    healthy = _healthy_time(shape)
    shares = list(zip(guests, counts, strict=True))

    def relative(run: Run) -> Run:
        return run._replace(time=run.time / healthy)

    left = _total(shape) - deferred - sum(guest.streams * count for guest, count in shares)
    whole = relative(world.share(left))
    runs = {(it, count): relative(it.run(count)) if count else Run() for it, count in set(shares)}
    dummies = whole.microbatches * world.streams - left
    return Step(whole, tuple(runs[share] for share in shares), dummies, deferred)


def slowed_time(
    shape: JobShape, rows: Mapping[int, Row], slowness: Mapping[DeviceId, float]
) -> float:
    """Return the time per sample of a placement with slow GPUs, relative to the healthy job.

    `slowness` has the factor by which each slow GPU takes longer. A slow GPU in a full-TP replica
    delays all full-TP replicas. A slow GPU in a reduced-TP replica delays only that replica's
    group.
    """
    if shape.megatron.modules:
        slowest = max(slowness.get(row[0].member.device, 1.0) for row in rows.values())
        return slowest / least_throughput(shape, rows)
    together = shape.megatron.replicas_together
    groups: defaultdict[int, list[Row]] = defaultdict(list)
    for replica, row in rows.items():
        groups[replica // together].append(row)
    whole = list[float]()
    guests = list[tuple[GuestSize, float]]()
    for group in groups.values():
        stages = stages_in(group[0])
        size = guest_size(shape, len(group), len(group[0]) // stages, stages)
        slowest = max(slowness.get(member.device, 1.0) for row in group for _, member in row)
        if size.gpus == together * shape.tensor * shape.stages:
            whole.append(slowest)
        else:
            sizes = {size, size._replace(chunks=1)} if stages < shape.stages else {size}
            fitting = [it for it in sorted(sizes) if not guest_memory_problem(shape, it)] or [size]
            guests.append((best_first(shape, len(rows) - len(group), fitting)[0], slowest))
    step = plan_step(shape, len(whole) * together, [size for size, _ in guests])
    slowed = (run.time * slow for run, (_, slow) in zip(step.guests, guests, strict=True))
    return max([step.whole.time * max(whole), *slowed]) / step.time / step.throughput


def _guest_counts(total: int, world: Runner, guests: Sequence[Runner]) -> list[int]:
    """Return the fewest microbatches for each guest that give the shortest step of `total`."""
    if not guests:
        return []
    kinds = Counter(guests)

    def of_guests(time: float) -> int:
        return sum(number * kind.streams * kind.most(time) for kind, number in kinds.items())

    def of_all(time: float) -> int:
        return world.streams * world.most(time) + of_guests(time)

    step_time = _earliest(lambda time: of_all(time) >= total, world.share(total).time + 1)
    needed = total - world.streams * world.most(step_time)
    guest_time = _earliest(lambda time: of_guests(time) >= needed, step_time)
    most = {kind: kind.most(guest_time) for kind in kinds}
    fewer = {kind: kind.most_before(kind.run(most[kind]).time) for kind in kinds}
    counts = [most[guest] for guest in guests]
    surplus = of_guests(guest_time) - needed
    # Guests of one size reach each count at the same time, but not all of them need to reach it.
    for index, guest in reversed(list(enumerate(guests))):
        if (spared := guest.streams * (counts[index] - fewer[guest])) <= surplus:
            counts[index] = fewer[guest]
            surplus -= spared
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


def _tolerated(shape: JobShape, whole: int) -> int:
    """Return by how many microbatches a step of `whole` full replicas may miss the global batch."""
    if shape.megatron.why_exact_batch:
        return 0
    samples = shape.global_batch_size - shape.fewest_samples(whole * shape.tensor)
    return samples // shape.micro_batch_size


def _healthy_time(shape: JobShape) -> float:
    world = whole_runner(shape, shape.replicas, whole_fits(shape, shape.replicas, 0))
    return world.share(_total(shape)).time


def split_samples(
    shape: JobShape, rows: Mapping[int, Row], guests: Sequence[Guest], deferred: int
) -> tuple[int, ...]:
    """Return the number of samples of each replica, without dummy microbatches.

    The samples of a CP group are divided among its replicas, so that the counts add up to the
    step's batch.
    """
    context = shape.megatron.context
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
