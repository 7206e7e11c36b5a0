"""The choice of how a job uses its remaining GPUs after a failure. Pure.

Replicas run in groups, such as expert-parallel groups. Spares and surviving workers first form as
many groups at the full TP degree as they can (`elastic.planning.placing.full_replicas`). The
remaining workers may form *guests*, which have fewer TP ranks, replicas or pipeline stages, and no
optimizer (`elastic.planning.placing.guest_placement`). A guest runs if it fits into memory and
adds at least `cluster.least_gain` of one replica's throughput (`elastic.planning.costs.step`).
Slightly fewer full-TP groups are tried too, since two large guests may help where one small guest
does not. The result depends on which GPUs are healthy, and not on the order in which they failed.

A job with `ScriptRules.keeps_every_guest` uses as many GPUs as it can, regardless of the
estimated throughput. It prefers more guests and fewer full-TP groups if that uses as many GPUs, but
it never breaks up a group that has all its GPUs.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import product

from everstep.elastic.planning.costs.guest_sizes import (
    best_first,
    fitting_sizes,
    price,
    sizes_at,
)
from everstep.elastic.planning.costs.memory import guest_memory_problem, whole_memory_problem
from everstep.elastic.planning.costs.step import Step, plan_step, running_step
from everstep.elastic.planning.costs.timing import Run
from everstep.elastic.planning.placing import module_choice
from everstep.elastic.planning.placing.full_replicas import (
    Devices,
    Regrouping,
    Workers,
    fewest_replicas,
    shortage,
)
from everstep.elastic.planning.placing.guest_placement import Leftovers, Sharing
from everstep.elastic.planning.placing.placement import Placement, Row, stages_in
from everstep.elastic.planning.shape.job_shape import JobShape, cluster_devices, preferred_devices
from everstep.elastic.planning.shape.model_sizes import GuestSize
from everstep.elastic.protocol.plan import Action, Alternative, NoPlan, Plan
from everstep.elastic.protocol.snapshots import Guest
from everstep.elastic.protocol.topology import Member

COUNTS_TRIED = 3
"""How many different numbers of replica groups at full TP the planner tries, from the largest
possible number down."""
NUMBERS_TRIED = 32
"""The planner tries every number of reduced-TP guest replicas up to this limit, and about as many
evenly spaced numbers above it."""


@dataclass(frozen=True, slots=True)
class LayoutChoice:
    """A placement of workers with its estimated throughput, and the rejected alternatives."""

    placement: Placement
    alternatives: tuple[Alternative, ...]
    guests: tuple[Guest, ...]
    throughput: float
    guest_sizes: tuple[GuestSize, ...] = ()
    step: Step | None = None
    """The split of the batch, unless the job has MIMO modules on their own GPUs."""
    remark: str = ""
    """Why replicas are dropped instead of continuing at a reduced TP degree."""
    warning: str = ""
    """A note for the plan's reason if groups span NVLink domains against the job's rules."""

    @property
    def gpus(self) -> int:
        """The number of GPUs that get a rank."""
        return sum(map(len, self.placement.rows.values()))

    @property
    def whole(self) -> int:
        """The number of replicas at full TP."""
        return len(self.placement.rows) - sum(len(guest.replicas) for guest in self.guests)


@dataclass(frozen=True, slots=True)
class _Option:
    """A candidate: a number of full-TP replicas, and guests from the other workers."""

    whole: int
    leftovers: Leftovers
    guests: Sequence[GuestSize]
    step: Step


def choose_on_nodes(shape: JobShape, nodes: int, gpus_per_node: int) -> LayoutChoice | NoPlan:
    """Return the layout in which the job would start on this many healthy nodes."""
    devices = cluster_devices(-(-shape.workers // gpus_per_node), gpus_per_node)
    workers = {device: Member(device, 0) for device in devices if device.node < nodes}
    return choose_replicas(shape, {}, workers, preferred_devices(shape, devices))


def choose_replicas(
    shape: JobShape,
    before: Mapping[int, Row],
    workers: Workers,
    preferred: Devices,
    refused: str = "",
) -> LayoutChoice | NoPlan:
    """Choose which replicas run at full TP and which at reduced TP, with these `workers`.

    `before` is the placement of the latest plan, if there is one. A nonempty `refused` forbids
    reduced-TP replicas and gives the reason.
    """
    if shape.megatron.modules:
        return _choose_modules(shape, workers, preferred)
    rules = shape.megatron
    why_no_guests = rules.why_no_guests or refused
    has_guests = rules.guests is not None and not why_no_guests
    regrouping = Regrouping(shape, before, workers, preferred, intact_first=has_guests)
    whole = regrouping.most * regrouping.locality.together
    if whole < fewest_replicas(shape):
        return _no_plan(shape, fewest_replicas(shape), len(workers))
    warning = regrouping.locality.warning(regrouping.gpus, whole * shape.tensor * shape.stages)
    if whole == shape.replicas:
        placement = _placement(regrouping.place(regrouping.most))
        return LayoutChoice(
            placement, (), guests=(), throughput=1.0, step=plan_step(shape, whole), warning=warning
        )
    lack = shortage(shape, shape.replicas, len(workers))
    if problem := whole_memory_problem(shape, whole):
        return NoPlan(f"{lack}; it cannot run with {whole} replicas: {problem}")

    leftovers = Leftovers(regrouping, regrouping.most)
    dropping = _Option(whole, leftovers, (), plan_step(shape, whole))
    options = list(_options(shape, regrouping)) if has_guests else []
    preferred_first = [*options, dropping] if rules.keeps_every_guest else [dropping, *options]
    best = max(preferred_first, key=lambda option: _worth(shape, option))
    alternatives = [Alternative(Action.SWAP_SPARE, 1.0, lack)]
    remark = ""
    if best.guests:
        why = "megatron.damaged_replicas is guest" if rules.keeps_every_guest else "it is slower"
        alternatives.append(Alternative(Action.DROP_REPLICA, dropping.step.throughput, why))
    elif (has_guests or why_no_guests) and leftovers.possible(sizes_at(shape, [1])):
        remark = why_no_guests or _why_no_guest(shape, dropping)
        fastest = max((option.step.throughput for option in options), default=0.0)
        alternatives.append(Alternative(Action.REDUCE_TP, fastest, remark))
    rows, replicas = best.leftovers.place(best.guests)
    guests = map(partial(_guest, shape), replicas, best.guests, best.step.guests)
    return LayoutChoice(
        _placement(rows),
        tuple(alternatives),
        remark=remark,
        guests=tuple(sorted(guests, key=lambda guest: guest.replicas)),
        throughput=best.step.throughput,
        guest_sizes=tuple(best.guests),
        step=best.step,
        warning=warning,
    )


def _guest(shape: JobShape, replicas: tuple[int, ...], size: GuestSize, run: Run) -> Guest:
    if size.stages == shape.stages:
        return Guest(replicas, run.microbatches, run.recomputed)
    return Guest(replicas, run.microbatches, run.recomputed, size.stages, size.chunks)


def is_worth_a_restart(shape: JobShape, choice: LayoutChoice, present: Plan) -> bool:
    """Return whether a new assignment of workers (`choice`) gains enough to pause all ranks."""
    if shape.megatron.modules:
        preference = partial(module_choice.preference, shape)
        return preference(choice.placement.rows) > preference(present.rows)
    if shape.megatron.keeps_every_guest and (choice.guests or present.guests):
        return choice.gpus > len(present.placement)
    # The speed of guests may have been calibrated since the plan was made.
    gain = choice.throughput - running_step(shape, present).throughput
    # The throughput of a job without guests depends on no estimate.
    return gain > (shape.rules.least_gain / shape.replicas if choice.guests else 0)


def _choose_modules(shape: JobShape, workers: Workers, preferred: Devices) -> LayoutChoice | NoPlan:
    """Choose the placement of a MIMO job whose modules have their own GPUs, all at full TP."""
    rows = module_choice.place_modules(shape, workers, preferred)
    if rows is None:
        return _no_plan(shape, module_choice.smallest_job(shape), len(workers))
    lack = shortage(shape, shape.replicas, len(workers))
    alternatives = (
        (Alternative(Action.SWAP_SPARE, 1.0, lack),) if len(rows) < shape.replicas else ()
    )
    throughput = module_choice.least_throughput(shape, rows)
    return LayoutChoice(_placement(rows), alternatives, guests=(), throughput=throughput)


def _options(shape: JobShape, regrouping: Regrouping) -> Iterator[_Option]:
    """Yield the candidate placements that have reduced-TP replicas. Earlier ones win ties."""
    rules = shape.megatron
    together = rules.replicas_together
    most = regrouping.most
    fewest = fewest_replicas(shape) // together
    counts: Sequence[int] = range(most, fewest - 1, -1)[:COUNTS_TRIED]
    sharings = [Sharing.EVENLY, Sharing.BEST_FIRST]
    if rules.keeps_every_guest:
        sharings = list(Sharing)
        counts = [n for n in reversed(counts) if n >= min(most, regrouping.intact)]
    fitting = fitting_sizes(shape)
    for count in counts if fitting else ():
        whole = count * together
        leftovers = Leftovers(regrouping, count)
        ranked = [best_first(shape, whole, it) for it in fitting]
        seen = set[tuple[GuestSize, ...]]()
        for sizes, sharing in product(ranked, sharings):
            guests = leftovers.allot(sizes, sharing)
            for some in _affordable(shape, whole, guests):
                if (own := tuple(some)) not in seen:
                    seen.add(own)
                    step = plan_step(shape, whole, own)
                    if all(step.microbatches):
                        yield _Option(whole, leftovers, some, step)


def _affordable(
    shape: JobShape, whole: int, guests: Sequence[GuestSize]
) -> Iterator[Sequence[GuestSize]]:
    """Yield the sets of reduced-TP replicas to try: the first of `guests`, the first two, etc.

    A set is skipped if the full-TP replicas lack the memory to exchange weights and gradients with
    it. If the job always keeps its reduced-TP replicas (`keeps_every_guest`), only the largest set
    that fits is yielded.
    """
    numbers = range(1, len(guests) + 1)
    numbers = numbers[: bisect_right(numbers, "", key=partial(whole_memory_problem, shape, whole))]
    if shape.megatron.keeps_every_guest:
        numbers = numbers[-1:]
    # Trying each of hundreds would take seconds, and a few needless guests cost no throughput.
    stride = -(-len(numbers) // NUMBERS_TRIED) or 1
    for number in sorted({*numbers[:NUMBERS_TRIED], *numbers[::-stride]}):
        yield guests[:number]


def _worth(shape: JobShape, option: _Option) -> float:
    if shape.megatron.keeps_every_guest:
        return option.whole * shape.tensor * shape.stages + sum(it.gpus for it in option.guests)
    return round(option.step.throughput - price(shape, option.guests), 12)


def _why_no_guest(shape: JobShape, dropping: _Option) -> str:
    """Explain why the unused workers form no reduced-TP replica, although the job allows that."""
    guests = shape.megatron.guests
    whole = dropping.whole
    assert guests is not None
    sizes = dropping.leftovers.possible(sizes_at(shape, range(1, shape.tensor + 1)))
    allowed = [size for size in sizes if size.degree in guests.degrees]
    reasons = []
    if sizes[0].degree not in guests.degrees:
        why = guests.why_no_other_degrees or "megatron.guests.degrees does not list it"
        reasons.append(f"TP{sizes[0].degree} is not possible, because {why}")
    if allowed:
        problem = guest_memory_problem(shape, allowed[0]) or whole_memory_problem(shape, whole, 1)
        reasons.append(problem or "reduced TP would gain too little speed (cluster.least_gain)")
    if shape.stages > 1 and guests.why_same_stages:
        reasons.append(f"fewer stages are not possible, because {guests.why_same_stages}")
    return ", and ".join(reasons)


def _placement(rows: Mapping[int, Row]) -> Placement:
    # All stages have the same slots, and a row starts with the first stage.
    active = {
        replica: tuple(place.slot for place, _ in row[: len(row) // stages_in(row)])
        for replica, row in rows.items()
    }
    return Placement(dict(sorted(rows.items())), active)


def _no_plan(shape: JobShape, fewest: int, workers: int) -> NoPlan:
    why = shape.megatron.why_not_fewer
    lack = shortage(shape, fewest, workers)
    return NoPlan(lack + (f"; it cannot run with fewer replicas: {why}" if why else ""))
