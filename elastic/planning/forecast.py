"""What a failure would do, in numbers, before it happens.

Pure. The planner makes the plan of the job at full strength, the one that follows when the workers
of the failed places are gone and all others stopped after a step, and one that gathers the damage
(`plans_after`). `forecast` computes everything else from these. Throughput is that of
`elastic.planning.pace`, with all devices equally fast.
"""

from __future__ import annotations

import dataclasses
import re
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

from msgspec.structs import replace

from everstep.elastic.planning.batch_split import apportion
from everstep.elastic.planning.ep_group_pace import by_group, by_replica
from everstep.elastic.planning.job_shape import ElementBytes, JobShape, home_devices
from everstep.elastic.planning.memory import fullest_stage
from everstep.elastic.planning.pace import slot_work
from everstep.elastic.planning.planner import gain_of_consolidation, plan_generation
from everstep.elastic.planning.recut_traffic import recut_transfers
from everstep.elastic.planning.situation import Answers, Situation
from everstep.elastic.planning.throughput import throughput_model
from everstep.elastic.protocol.expert_moves import moved_atoms
from everstep.elastic.protocol.kept_gradients import count
from everstep.elastic.protocol.messages import Quiesced
from everstep.elastic.protocol.plan import NoPlan, Plan
from everstep.elastic.protocol.session import Session, step_progress
from everstep.elastic.protocol.shard_moves import parts_by_replica, share_of
from everstep.elastic.protocol.topology import Member
from everstep.health.events import DeviceId
from everstep.ntp.layout.atoms import AtomSizes
from everstep.ntp.layout.geometry import ReplicaLayout, ShardMap, SlotRef
from everstep.ntp.layout.groups import Coordinate
from everstep.ntp.layout.micro_batches import in_flight, micro_batch_sizes, most_in_flight
from everstep.ntp.reshard.plan import Move


@dataclass(frozen=True, slots=True)
class Transfer:
    """What a slot sends to another, in elements of the model, over all pipeline stages."""

    source: SlotRef
    target: SlotRef
    elements: int


@dataclass(frozen=True, slots=True)
class ReplicasAlike:
    """Replicas with the same layout after the failure; `samples` are their shares of the batch.

    `shards` is None, and `samples` empty, where no slot is left.
    """

    replicas: tuple[int, ...]
    active: tuple[int, ...]
    shards: ShardMap | None
    samples: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class Throughput:
    """Samples a second relative to full strength: as planned; with an equal split; with the
    replicas of reduced degree left out (0 if that leaves none)."""

    planned: float
    equal_split: float
    without_reduced: float


class Plans(NamedTuple):
    """At full strength, right after a failure, and with the damage gathered; that is `after` itself
    where it gains nothing."""

    before: Plan
    after: Plan
    gathered: Plan


@dataclass(frozen=True, slots=True)
class Forecast:
    """The plans and what follows from them; amounts in elements of the model.

    `transfers` are the moves by pair, the largest first. `least` is the lower bound of what must
    move if no slot changes its replica: what the lost places owned, in replicas that go on.
    """

    shape: JobShape
    failed: tuple[Coordinate, ...]
    before: Plan
    after: Plan
    gathered: Plan
    alike: tuple[ReplicasAlike, ...]
    transfers: tuple[Transfer, ...]
    least: int
    throughput: Throughput

    @property
    def moved(self) -> int:
        """Elements moved in all."""
        return sum(transfer.elements for transfer in self.transfers)

    @property
    def activations(self) -> tuple[float, float, float]:
        """Of how many samples a stage keeps the activations at once: at full strength, after, and
        at most, whatever fails and whenever."""
        shape = self.shape
        grid, most = (shape.stages, shape.chunks), shape.micro_batch_size

        def of(samples: int) -> float:
            sizes = micro_batch_sizes(samples, most, *grid)
            return min(samples, sizes[0] * in_flight(len(sizes), *grid))

        def fullest(plan: Plan) -> float:
            """A replica has its part of each sample of its context group."""
            groups = [
                group for ep_group in plan.by_ep_group for group in plan.context_groups(ep_group)
            ]
            shares = zip(by_group(shape, plan.layout, plan.batch_split), groups, strict=True)
            return max(of(samples) * _most_positions(plan, group) for samples, group in shares)

        batch = shape.global_batch_size
        worst = min(batch, most * most_in_flight(batch, *grid))
        return fullest(self.before), fullest(self.after), worst

    def memory(self, element: ElementBytes) -> tuple[int, int]:
        """Bytes of the fullest slot: at full strength, and after."""
        before, after = (
            slot_bytes(self.shape, plan, element) for plan in (self.before, self.after)
        )
        return max(before.values()), max(after.values())

    def sent(self) -> dict[SlotRef, int]:
        """Elements that each sending slot sends."""
        return _totals((each.source, each.elements) for each in self.transfers)

    def received(self) -> dict[SlotRef, int]:
        """Elements that each receiving slot receives."""
        return _totals((each.target, each.elements) for each in self.transfers)


def failed_places(
    names: Sequence[str], shape: JobShape, devices: Sequence[DeviceId]
) -> tuple[Coordinate, ...]:
    """The places that `names` mean, in order: REPLICA.SLOT (in all stages), or a device's name.

    Raises ValueError for a place that does not exist, and for what is no such name.
    """
    homes = {device: place for place, device in home_devices(shape, devices).items()}
    found: set[Coordinate] = set()
    for name in names:
        if match := re.fullmatch(r"(\d+)\.(\d+)", name):
            replica, slot = int(match[1]), int(match[2])
            places = {p for p in homes.values() if (p.replica, p.slot) == (replica, slot)}
            if not places:
                raise ValueError(
                    f"{name}: there is no such slot; replicas are 0..{shape.replicas - 1}, and "
                    f"each has slots 0..{shape.tensor - 1}"
                )
            found |= places
        elif match := re.fullmatch(r"node(\d+)/(\d+)", name):
            device = DeviceId(int(match[1]), int(match[2]))
            if device not in homes:
                what = "is a spare, which holds no slot" if device in devices else "does not exist"
                raise ValueError(
                    f"{name}: the device {what}; those of slots are {next(iter(homes))} to "
                    f"{list(homes)[-1]}"
                )
            found.add(homes[device])
        else:
            raise ValueError(
                f"{name}: write it as REPLICA.SLOT, such as 1.2, or as a device, such as node0/3"
            )
    return tuple(sorted(found))


def forecast(
    shape: JobShape, devices: Sequence[DeviceId], failed: Sequence[Coordinate]
) -> Forecast | NoPlan:
    """What happens when the workers in all places of `failed` are lost at once.

    NoPlan if the job would halt. `devices` are those of the cluster, in order.
    """
    plans = plans_after(shape, devices, failed)
    if isinstance(plans, NoPlan):
        return plans
    before, after, gathered = plans
    return Forecast(
        shape=shape,
        failed=tuple(failed),
        before=before,
        after=after,
        gathered=gathered,
        alike=_alike(before, after),
        transfers=_transfers(shape.sizes, after),
        least=_least(shape.sizes, before, after),
        throughput=_throughput(shape, after),
    )


def plans_after(
    shape: JobShape, devices: Sequence[DeviceId], failed: Sequence[Coordinate]
) -> Plans | NoPlan:
    """The plans of `forecast`."""
    shape = dataclasses.replace(shape, ramp=(0, 0))
    homes = home_devices(shape, devices)
    workers = {device: Member(device, 1) for device in devices}
    before = plan_generation(shape, Situation(1, workers, Answers(), {}, "", homes))
    if isinstance(before, NoPlan):
        return before
    for place in failed:
        del workers[homes[place]]
    after = _next_plan(shape, stopped(before, workers, homes))
    if isinstance(after, NoPlan):
        return after
    later = stopped(after, workers, homes)
    if not gain_of_consolidation(shape, later, after):
        return Plans(before, after, after)
    gathered = _next_plan(shape, dataclasses.replace(later, gathers=True))
    assert isinstance(gathered, Plan), "nobody was lost"
    return Plans(before, after, gathered)


def stopped(
    plan: Plan, workers: Mapping[DeviceId, Member], homes: Mapping[Coordinate, DeviceId]
) -> Situation:
    """Those of `workers` that `plan` places have stopped after its first step."""
    now, session = plan.generation, Session(plan.resume_step)
    answers = Answers(
        Quiesced(now + 1, member, step_progress(place.slot_ref, session, now, 0), True, 0.0)
        for place, member in plan.placement
        if member.device in workers
    )
    return Situation(now + 1, workers, answers, {now: plan}, "", homes)


def _next_plan(shape: JobShape, situation: Situation) -> Plan | NoPlan:
    plan = plan_generation(shape, situation)
    if isinstance(plan, NoPlan):
        return plan
    # The step at which all stopped is invented, so the reason must not mention it.
    return replace(plan, reason=plan.reason.replace(f"step {plan.resume_step} follows; ", ""))


def absorbing_batch(shape: JobShape, plan: Plan) -> int:
    """The largest batch that the replicas of `plan` do in the time of a step at full strength."""
    model = throughput_model(shape, {})
    time = shape.global_batch_size / model.full_rate * (1 + 1e-12)
    costs = model.costs_in_order(model.kind(e.replica, e.degree) for e in plan.layout.replicas)
    return min(shape.global_batch_size, sum(model.pipeline.within(time / cost) for cost in costs))


def imbalance(loads: Sequence[int]) -> float:
    """The largest load over the mean; 1 is perfect balance."""
    return max(loads) * len(loads) / sum(loads)


def stage_moves(plan: Plan) -> tuple[tuple[Move, ...], ...]:
    """The moves of each pipeline stage."""
    return tuple(plan.moves_of(stage).moves for stage in range(plan.stages))


def _most_positions(plan: Plan, group: Sequence[ReplicaLayout]) -> float:
    """The largest share of a sequence that a replica of a context group has."""
    speeds = [plan.ep_groups.speeds[each.degree] for each in group] if plan.ep_groups else [1]
    return max(speeds) / sum(speeds)


def _totals(amounts: Iterable[tuple[SlotRef, int]]) -> dict[SlotRef, int]:
    totals: defaultdict[SlotRef, int] = defaultdict(int)
    for ref, elements in amounts:
        totals[ref] += elements
    return dict(sorted(totals.items()))


def _transfers(sizes: Sequence[AtomSizes], plan: Plan) -> tuple[Transfer, ...]:
    amounts: defaultdict[tuple[SlotRef, SlotRef], int] = defaultdict(int)
    for stage, (each, moves) in enumerate(zip(sizes, stage_moves(plan), strict=True)):
        ranks = plan.meeting_ranks(stage)
        for move in moves:
            # A worker that changes its place keeps what it needs in the new one.
            if ranks[move.source] != ranks[move.target]:
                atoms = len(move.atoms) if move.atoms else 1
                amounts[move.source, move.target] += each.of(move.axis) * atoms
        for sender, receiver, elements in recut_transfers(plan, stage, each):
            amounts[sender, receiver] += elements
        places = [place.slot_ref for place, _ in plan.participants] if plan.ep_groups else []
        for source, target, atoms in moved_atoms(plan, stage):
            assert plan.ep_groups is not None
            amounts[places[source], places[target]] += each.of(plan.ep_groups.axis) * atoms
    transfers = (Transfer(source, target, amount) for (source, target), amount in amounts.items())
    return tuple(sorted(transfers, key=lambda each: (-each.elements, each.target, each.source)))


def _alike(before: Plan, after: Plan) -> tuple[ReplicasAlike, ...]:
    """Replicas grouped by layout, ordered by the first of each group."""
    members: defaultdict[tuple[tuple[int, ...], ShardMap | None], list[int]] = defaultdict(list)
    layouts = {replica.replica: replica for replica in after.layout.replicas}
    samples = dict(zip(layouts, after.batch_split, strict=True))
    for replica in before.layout.replicas:
        kept = layouts.get(replica.replica)
        key = (kept.active, kept.shards) if kept else ((), None)
        members[key].append(replica.replica)
    return tuple(
        ReplicasAlike(
            tuple(numbers), active, shards, tuple(samples[n] for n in numbers if n in samples)
        )
        for (active, shards), numbers in members.items()
    )


def _least(sizes: Sequence[AtomSizes], before: Plan, after: Plan) -> int:
    kept = {replica.replica for replica in after.layout.replicas}
    now = dict(after.placement)
    least = 0
    for place, member in before.placement:
        is_left = (
            now.get(place) != member and before.ep_group_of(place.replica) in after.by_ep_group
        )
        if is_left and (experts := before.experts) is not None:
            atoms = sum(count(experts.atoms(each)) for each in experts.held[place.slot_ref])
            least += atoms * sizes[place.stage].of(experts.axis)
        if place.replica in kept and now.get(place) != member:
            own = sizes[place.stage]
            work = slot_work(before.layout.replica(place.replica).shards, place.slot, own)
            least += int(work * share_of(before.part_of(place.replica)))
            # A new worker in the place also needs what every slot holds.
            least += own.replicated if place in now else 0
    return least


def slot_bytes(shape: JobShape, plan: Plan, element: ElementBytes) -> dict[SlotRef, int]:
    """What each slot holds in its fullest stage."""
    parts, experts, found = parts_by_replica(plan.layout, plan.holders), plan.experts, {}
    known: dict[tuple[int, int, int, float | None], int] = {}

    def held(
        shards: ShardMap,
        slot: int,
        atoms: int,
        share: float | None,
        sizes: AtomSizes,
        of: ElementBytes,
    ) -> float:
        own = slot_work(shards, slot, sizes) * of.held(share) + sizes.replicated * of.resident
        return own + (atoms * sizes.of(experts.axis) * of.expert if experts else 0)

    for replica in plan.layout.replicas:
        share = None if (part := parts[replica.replica]) is None else share_of(part)
        for slot in replica.active:
            ref = SlotRef(replica.replica, slot)
            # A mirror is counted as large as the slot's own experts, or it as large as the mirror.
            atoms = max(count(experts.atoms(e)) for e in experts.held[ref]) if experts else 0
            if (key := (id(replica.shards), slot, atoms, share)) not in known:
                of_slot = partial(held, replica.shards, slot, atoms, share)
                known[key] = int(fullest_stage(shape, element, of_slot))
            found[ref] = known[key]
    return found


def _throughput(shape: JobShape, after: Plan) -> Throughput:
    model, replicas = throughput_model(shape, {}), after.layout.replicas
    groups = sum(len(after.context_groups(ep_group)) for ep_group in after.by_ep_group)
    equal = by_replica(shape, after.layout, apportion(shape.global_batch_size, (1,) * groups))
    whole = model.count(
        {each.replica: shape.tensor for each in replicas if each.degree == shape.tensor}
    )
    return Throughput(after.throughput, model.planned(after.layout, equal), model.throughput(whole))
