"""A plan: everything that the workers need to continue as a new generation, as one value.

The controller publishes a plan once, under its generation's key; it is never rewritten. A plan
checks itself on construction, and the ranks compare its digest over the new world group before they
act on it, so that two controllers, or two versions of a decision, cannot both be acted on.

A plan has two kinds of fields. Those of `Decision` are about the job as a whole. The others, those
of `Plan` itself, have a part for each replica, and most replicas stay as they were: a published
plan carries only how they differ from those of the plan before (`elastic.protocol.plan_delta`).
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum
from functools import cached_property
from itertools import accumulate, chain, dropwhile, islice, product
from operator import eq, itemgetter
from typing import Any

import msgspec
from msgspec.structs import astuple

from everstep.elastic.checkpoint.manifest import CheckpointId, Tier
from everstep.elastic.checkpoint.node_local import CheckpointSource
from everstep.elastic.protocol.anomalies import AnomalyKind
from everstep.elastic.protocol.kept_gradients import KeptGradients, LocalBatch
from everstep.elastic.protocol.snapshots import Guest, SnapshotPlan
from everstep.elastic.protocol.topology import Assignment, Member
from everstep.elastic.protocol.updates import Update
from everstep.ntp.layout.expert_parallel import EpGroups, ExpertMap, together
from everstep.ntp.layout.geometry import AxisShards, ParallelLayout, ReplicaLayout, SlotRef
from everstep.ntp.layout.groups import Coordinate, GroupSpec, groups_of
from everstep.ntp.layout.optimizer_shards import OptimizerShard
from everstep.ntp.layout.ranges import Range
from everstep.ntp.layout.roles import Holders, part_of
from everstep.ntp.reshard.plan import ReshardPlan


class Action(StrEnum):
    """What a plan does about what happened."""

    CONTINUE = "CONTINUE"
    REDUCE_TP = "REDUCE_TP"
    GROW_TP = "GROW_TP"
    SWAP_SPARE = "SWAP_SPARE"
    DROP_REPLICA = "DROP_REPLICA"
    RESIZE = "RESIZE"
    RESTORE = "RESTORE"
    HALT = "HALT"


class StateSource(StrEnum):
    """Where the state of a generation comes from."""

    INITIALIZE = "initialize"
    PEERS = "peers"
    CHECKPOINT = "checkpoint"


@dataclass(frozen=True, slots=True)
class PendingRerun:
    """The result of `step` is not believed, for that `kind` of reason, and no other replica could
    repeat it.

    `suspects` computed it. `has_moved`: others have their places now, so that it can be told
    whether they were at fault. `has_resumed`: the job ended for it before, and was started again.
    """

    step: int
    kind: AnomalyKind
    suspects: tuple[Member, ...]
    has_moved: bool
    has_resumed: bool = False


@dataclass(frozen=True, slots=True)
class Alternative:
    """What could have been done instead: its throughput relative to full strength, and why it was
    rejected."""

    action: Action
    throughput: float
    why_not: str


class Decision(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """What a plan says of the job as a whole; the change that publishes it says the same.

    `donors` follow the placed workers in rank: survivors that lost their place, hold shards that
    others may need, and take part until these have them. `movers` are survivors that lost their
    place and got another one: each is named with the old place, whose shards it sends like a donor,
    and is placed in the new one, whose shards it receives like a newcomer. Where another
    worker fills the old place of a donor or mover, its replica has a number beyond the grid
    (`elastic.planning.reshard_moves`). `newcomers` are those
    who begin with nothing where others hold state, whatever they held before; where no worker's
    state is used, all do, and none is named. `source_generation` is the generation in whose layout
    the state is (0 where no worker's state is used). `moves` are those from there;
    `moves_of_stages` names, for each pipeline stage, the ones that are its own, as stages mostly
    have the same. `resume_step` is the first step of the generation; survivors that have not
    committed the step before it apply that with `apply_vote`. `redone`: work on `resume_step` had
    begun and is dropped, but for what the plan's salvage keeps of it. `rendezvous` is host:port of
    the store to meet in. `throughput` is relative to full strength; `alternatives` are what was
    considered beside this. `checkpoint` is the one from which the state comes, where it comes from
    one; workers to which nothing moves then read it. It is on the nodes' disks if there are
    `sources`, which have its shares, and else at the location of checkpoints.
    `left_out` are the data steps that no step takes (`elastic.protocol.data_order`).
    `pending_rerun` is about one of its steps, mostly the first, if there is any.

    `holders` are the replicas that hold each shard of the distributed optimizer, its owner first
    (`ntp.layout.roles`); without any, every replica holds all of the state. A plan that `recuts`
    has empty `moves`, and so has one with holders whose state comes from a checkpoint.
    """

    generation: int
    action: Action
    donors: tuple[Assignment, ...]
    movers: tuple[Assignment, ...]
    newcomers: tuple[Member, ...]
    source_generation: int
    moves: tuple[ReshardPlan, ...]
    moves_of_stages: tuple[int, ...]
    resume_step: int
    apply_vote: tuple[float, ...] | None
    redone: bool
    state_source: StateSource
    rendezvous: str
    throughput: float
    alternatives: tuple[Alternative, ...]
    reason: str
    unbroken: bool = False  # Nothing reads it: see `Plan`.
    checkpoint: CheckpointId | None = None
    sources: tuple[CheckpointSource, ...] = ()
    left_out: tuple[Range, ...] = ()
    pending_rerun: PendingRerun | None = msgspec.field(default=None, name="doubt")
    holders: Holders = ()
    part_moves: tuple[tuple[int, tuple[int, ...]], ...] = ()  # Nothing reads it: see `Plan`.

    def moves_of(self, stage: int) -> ReshardPlan:
        """The moves of a pipeline stage."""
        return self.moves[self.moves_of_stages[stage]]

    @property
    def tier(self) -> Tier:
        """Where its checkpoint is, if it has one."""
        return Tier.LOCAL if self.sources else Tier.SHARED

    @property
    def rolls_back(self) -> bool:
        """Whether the job goes back to a checkpoint, or to its start, and takes steps again."""
        return self.action is Action.RESTORE

    def decision_fields(self) -> dict[str, Any]:
        """The fields of the decision, by name."""
        return {name: getattr(self, name) for name in Decision.__struct_fields__}


class Plan(Decision, frozen=True, array_like=True, kw_only=True, dict=True):
    """One generation: what is decided, and the workers, layout and samples of every replica.

    `placement` lists the workers by rank. All `stages` pipeline stages have the same layout.
    `source_layout` is that of `source_generation` (None where no worker's state is used).
    `kept_replicas` are those whose tensor-parallel and pipeline communicators go on. `batch_split`
    is samples per replica, in the layout's order. `kept_gradients` is what is kept of `resume_step`
    (None: nothing). `draws_by_counters`: how initial weights are drawn
    (`trainer.step.initial_weights`). `first_sample` is the number of the first sample of
    `resume_step` in the order of all; None as long as no step leaves any to the next one
    (`elastic.protocol.data_order`). `ep_groups` are those of the job, if it has any: a context
    group then computes the shares of all its replicas together. Only plans for Megatron's own loop
    have `snapshots`. Nothing moves between their workers. `full_replicas` is the job's present
    size; 0 if that is both its first and its largest. `source_holders` are the `holders` of the
    source's plan. `most_replicas` is the size of the grid in a plan that `recuts`, and 0 in others.
    `keeps_kernels`: the run began when deterministic kernels and megatron-core's local layers were
    the defaults, and they stay so for it. On everstep's own loop, `update` has the training stages
    after all updates so far, and `trial` those that this generation tries instead
    (`elastic.controller.updates`).

    Processes of two versions work together while a new one is rolled out, and fields are known by
    their places. So none is removed; a new one comes last, here and in
    `elastic.protocol.plan_delta`, and its default is no part of the digest. What follows from a
    plan and is asked for often is cached in its `__dict__`.

    Raises ValueError on construction where fields contradict each other.
    """

    placement: tuple[Assignment, ...]
    stages: int
    layout: ParallelLayout
    source_layout: ParallelLayout | None
    kept_replicas: tuple[int, ...]
    batch_split: tuple[int, ...]
    kept_gradients: KeptGradients | None = msgspec.field(default=None, name="salvage")
    draws_by_counters: bool = False
    first_sample: int | None = None
    ep_groups: EpGroups | None = msgspec.field(default=None, name="teams")
    snapshots: SnapshotPlan | None = None
    full_replicas: int = 0
    most_replicas: int = 0
    source_holders: Holders = ()
    keeps_kernels: bool = False
    update: Update | None = None
    trial: Update | None = None

    def __post_init__(self) -> None:
        # A job may have a hundred thousand places, so the loops over them are left to C.
        members = self.members
        left = [place.slot_ref for place, _ in (*self.donors, *self.movers)]
        leavers = {member for _, member in (*self.donors, *self.movers)}
        replicas = {replica.replica: set(replica.active) for replica in self.layout.replicas}
        slots = chain.from_iterable(
            product((replica.replica,), range(self.stages), replica.active)
            for replica in self.layout.replicas
        )
        conditions = {
            "placement fills the layout's slots in every stage, in order of rank": (
                len(self.placement) == self.stages * sum(r.degree for r in self.layout.replicas)
                and all(map(eq, map(itemgetter(0), self.placement), slots))
            ),
            "each stage has its moves": len(self.moves_of_stages) == self.stages
            and (set(self.moves_of_stages) == set(range(len(self.moves))) or bool(self.part_moves)),
            "optimizer shards are held by replicas, and differ": all(
                replicas.keys() >= set(each) and len(set(each)) == len(each) > 0
                for each in self.holders
            ),
            "no worker is placed twice": len(members) == len(self.placement) + len(self.donors),
            "newcomers take part": members.issuperset(self.newcomers),
            "movers and donors survive": leavers.isdisjoint(self.newcomers),
            "movers are placed, and donors are not": len(leavers) == len(left)
            and members.issuperset(leavers),
            "who leaves a place leaves it vacant": not any(
                ref.slot in replicas.get(ref.replica, ()) for ref in left
            ),
            "each replica has a share of the batch": len(self.batch_split) == len(replicas)
            and min(self.batch_split) >= (self.ep_groups is None and self.snapshots is None),
            "state has a source exactly if it is not initialised": (self.source_layout is None)
            == (self.source_generation == 0),
            "a checkpoint is named exactly if the state comes from one": (
                (self.checkpoint is None) == (self.state_source is not StateSource.CHECKPOINT)
            ),
            "steps count from 0 and generations from 1": self.resume_step >= 0
            and self.generation >= 1,
            "kept groups belong to replicas": replicas.keys() >= set(self.kept_replicas),
            "something is computed": self.throughput > 0,
            "each sample of the resumed step is kept or computed, once": self.kept_gradients is None
            or (
                self.kept_gradients.is_whole(
                    sum(self.batch_split)
                    if self.first_sample is None
                    else self.kept_gradients.samples
                )
                and len(self.kept_gradients.shares) == len(replicas)
            ),
            "replicas keep gradients of earlier generations": self.kept_gradients is None
            or all(
                each.replica in replicas and 0 < each.generation < self.generation
                for each in self.kept_gradients.kept
            ),
        }
        broken = [condition for condition, holds in conditions.items() if not holds]
        if broken:
            raise ValueError(f"plan {self.generation} breaks: {'; '.join(broken)}")

    @cached_property
    def digest(self) -> str:
        """SHA-256 of the plan's canonical encoding.

        The keys are the encoded names of the fields, so a renamed field keeps its old name there.
        """
        encoded = dict(zip(self.__struct_encode_fields__, astuple(self), strict=True))
        del encoded["draws_by_counters"], encoded["keeps_kernels"]
        if self.first_sample is None:
            del encoded["first_sample"]
        if self.ep_groups is None:
            del encoded["teams"]
        if self.snapshots is None:
            del encoded["snapshots"]
        if not self.full_replicas:
            del encoded["full_replicas"]
        if not self.most_replicas and not self.source_holders:
            del encoded["most_replicas"], encoded["source_holders"]
        if self.update is None and self.trial is None:
            del encoded["update"], encoded["trial"]
        encoded["layout"] = _brief(self.layout)
        encoded["source_layout"] = _brief(self.source_layout, self.layout)
        # The places follow from the layout.
        encoded["placement"] = list(map(itemgetter(1), self.placement))
        return hashlib.sha256(msgspec.json.encode(encoded)).hexdigest()

    @cached_property
    def members(self) -> frozenset[Member]:
        """All workers that take part in the change to this generation."""
        return frozenset(chain(map(itemgetter(1), self.placement), map(itemgetter(1), self.donors)))

    @property
    def participants(self) -> tuple[Assignment, ...]:
        """All workers that take part in the change to this generation, by rank in the meeting."""
        return self.placement + self.donors

    def part_of(self, replica: int) -> OptimizerShard | None:
        """The optimizer shard of a replica; None if the optimizer is not sharded."""
        return part_of(self.holders, replica)

    @property
    def recuts(self) -> bool:
        """Whether state moves by `elastic.protocol.shard_moves`, and not by `moves`."""
        return self.state_source is StateSource.PEERS and bool(self.holders or self.source_holders)

    def survivors(self, stage: int) -> dict[int, SlotRef]:
        """By rank in the meeting: the slots of a stage whose state the participants hold. Only for
        plans that recut or have teams, as others do not know the size of the grid."""
        grid = self.ep_groups.replicas if self.ep_groups else self.most_replicas
        moved, new = {member: old for old, member in self.movers}, set(self.newcomers)
        return {
            # One whose place is filled by another is named beyond the grid.
            rank: SlotRef(old.replica % grid, old.slot)
            for rank, (place, member) in enumerate(self.participants)
            if (old := moved.get(member, place)).stage == stage and member not in new
        }

    def survives(self, member: Member) -> bool:
        """Whether the moves count on the state that this participant holds."""
        return self.source_layout is not None and member not in self.newcomers

    def came_anew(self, member: Member) -> bool:
        """Whether this participant has a place that it did not have before."""
        return member in self.newcomers or any(member == mover for _, mover in self.movers)

    def reads(self, place: Coordinate) -> bool:
        """Whether the worker at `place` reads its state from a checkpoint: nothing moves to it."""
        moves = self.moves_of(place.stage).moves
        return self.checkpoint is not None and all(m.target != place.slot_ref for m in moves)

    def reports_at_once(self, member: Member) -> bool:
        """Whether this worker reports its steps at once. Two ranks do, which are on two nodes if
        there are several; their reports suffice for the line of a step."""
        return member in (self.whole_placement[0].member, self.whole_placement[-1].member)

    @property
    def guests(self) -> tuple[Guest, ...]:
        """The damaged replicas that run beside Megatron's own loop."""
        return self.snapshots.guests if self.snapshots else ()

    def guest_of(self, replica: int) -> Guest | None:
        """The guest that a replica belongs to, if it is not in Megatron's world."""
        return next((guest for guest in self.guests if replica in guest.replicas), None)

    @cached_property
    def guest_members(self) -> frozenset[Member]:
        """The workers of all guests."""
        rows = (self.rows[replica] for guest in self.guests for replica in guest.replicas)
        return frozenset(member for row in rows for _, member in row)

    @cached_property
    def whole_replicas(self) -> tuple[int, ...]:
        """The replicas that are no guests."""
        guests = {replica for guest in self.guests for replica in guest.replicas}
        return tuple(replica for replica in self.rows if replica not in guests)

    @cached_property
    def whole_placement(self) -> tuple[Assignment, ...]:
        """Their workers, which are Megatron's world. The first and the last have these ranks."""
        if not self.guests:
            return self.placement
        return tuple(chain.from_iterable(self.rows[each] for each in self.whole_replicas))

    def megatron_rank(self, place: Coordinate) -> int:
        """The rank of a place under Megatron's own loop, which numbers ranks in another order.
        The ranks of guests follow those of Megatron's world."""
        guest = self.guest_of(place.replica)
        if guest is None:
            return self.rank_in_world(place)
        before = self.guests[: self.guests.index(guest)]
        others = sum(len(self.rows[replica]) for each in before for replica in each.replicas)
        return len(self.whole_placement) + others + self.rank_in_world(place)

    def rank_in_world(self, place: Coordinate) -> int:
        """The rank of a place for torch.distributed: in Megatron's world, or in its guest's."""
        assert self.snapshots is not None
        guest = self.guest_of(place.replica)
        replicas = guest.replicas if guest else self.whole_replicas
        adjacent = self.snapshots.adjacent_replicas or len(replicas)
        block, within = divmod(replicas.index(place.replica), adjacent)
        row = (block * self.stages + place.stage) * adjacent + within
        active = self.layout.replica(place.replica).active
        return row * len(active) + active.index(place.slot)

    def groups_of(self, rank: int) -> tuple[GroupSpec, ...]:
        """The communicators of rank `rank` of the meeting, in the order of their creation."""
        return groups_of(
            rank, self.layout, self.stages, len(self.donors), self.ep_groups, self.holders
        )

    def meeting_ranks(self, stage: int) -> dict[SlotRef, int]:
        """Rank in the meeting of every slot of `stage`, those that workers leave included."""
        ranks = {
            place.slot_ref: rank
            for rank, (place, _) in enumerate(self.participants)
            if place.stage == stage
        }
        for old, member in self.movers:
            if old.stage == stage:
                ranks[old.slot_ref] = next(
                    rank for rank, each in enumerate(self.placement) if each.member == member
                )
        return ranks

    @cached_property
    def rows(self) -> Mapping[int, tuple[Assignment, ...]]:
        """The assignments of each replica."""
        rows: dict[int, tuple[Assignment, ...]] = {}
        begin = 0
        for replica in self.layout.replicas:
            end = begin + replica.degree * self.stages
            rows[replica.replica] = self.placement[begin:end]
            begin = end
        return rows

    @property
    def ep_group_size(self) -> int:
        """Replicas of a team at full strength. In a job without teams each is one."""
        return self.ep_groups.size if self.ep_groups else 1

    def ep_group_of(self, replica: int) -> int:
        """The number of a replica's team."""
        return replica // self.ep_group_size

    @cached_property
    def by_ep_group(self) -> Mapping[int, tuple[ReplicaLayout, ...]]:
        """The replicas of each team."""
        return together(self.layout.replicas, self.ep_group_size)

    def ep_group_row(self, ep_group: int) -> tuple[Assignment, ...]:
        """The assignments of a team; () if it takes no part."""
        return tuple(
            a for each in self.by_ep_group.get(ep_group, ()) for a in self.rows[each.replica]
        )

    def context_groups(self, ep_group: int) -> list[tuple[ReplicaLayout, ...]]:
        """The replicas of a team, those together that share sequences."""
        return list(
            together(
                self.by_ep_group[ep_group], self.ep_groups.context if self.ep_groups else 1
            ).values()
        )

    def ep_group_shares(self, step: int, ep_group: int) -> list[LocalBatch]:
        """The samples of `step` of each of these groups."""
        first = self.by_ep_group[ep_group][0].replica
        shares = dropwhile(lambda each: each[0] < first, self.shares(step))
        own = dict(islice(shares, len(self.by_ep_group[ep_group])))
        groups = self.context_groups(ep_group)
        return [LocalBatch.of_all([own[each.replica] for each in group]) for group in groups]

    @cached_property
    def experts(self) -> ExpertMap | None:
        """Where experts are, if teams own them."""
        return self._experts_in(self.layout)

    @cached_property
    def source_experts(self) -> ExpertMap | None:
        """Where they were in the source's layout."""
        return self._experts_in(self.source_layout)

    def _experts_in(self, layout: ParallelLayout | None) -> ExpertMap | None:
        ep_groups = self.ep_groups
        return ExpertMap(ep_groups, layout) if ep_groups and ep_groups.atoms and layout else None

    def size_of(self, step: int) -> int:
        """How many samples a step has."""
        if self.kept_gradients is not None and step == self.resume_step:
            return self.kept_gradients.samples
        return sum(self.batch_split)

    def first_of(self, step: int) -> int | None:
        """As `first_sample`, of `resume_step` or a later step."""
        if self.first_sample is None or step == self.resume_step:
            return self.first_sample
        between = (step - self.resume_step - 1) * sum(self.batch_split)
        return self.first_sample + self.size_of(self.resume_step) + between

    def shares(self, step: int) -> Iterator[tuple[int, LocalBatch]]:
        """Each replica with the samples of `step` that its gradient is summed over."""
        numbers = [replica.replica for replica in self.layout.replicas]
        if self.kept_gradients is None or step != self.resume_step:
            stops = accumulate(self.batch_split)
            for number, size, stop in zip(numbers, self.batch_split, stops, strict=True):
                yield number, LocalBatch((), (Range(stop - size, stop),) if size else ())
            return
        kept = {each.replica: each.samples for each in self.kept_gradients.kept}
        fresh = self.kept_gradients.fresh(self.kept_gradients.samples)
        for number, samples in zip(numbers, fresh, strict=True):
            yield number, LocalBatch(kept.get(number, ()), samples)

    def is_continued(self, step: int) -> bool:
        """Whether gradients that were kept of an interrupted attempt are part of `step`."""
        kept_gradients = self.kept_gradients if step == self.resume_step else None
        return kept_gradients is not None and kept_gradients.kept_samples > 0

    def kept_from(self, replica: int) -> int:
        """The generation whose gradients of `resume_step` a replica keeps; 0: it keeps none."""
        kept = self.kept_gradients.kept if self.kept_gradients else ()
        return next((each.generation for each in kept if each.replica == replica), 0)

    def stage_ranks(self) -> dict[SlotRef, int]:
        """Rank of every slot within its stage, which is the same in all stages."""
        return {ref: rank for rank, ref in enumerate(self.layout.slots())}

    def degrees(self) -> tuple[tuple[int, ...], ...]:
        """Active slots per replica and per stage."""
        return tuple((replica.degree,) * self.stages for replica in self.layout.replicas)


Places = Mapping[Coordinate, Member]
"""Who is in which place."""


def changed_places(
    before: Mapping[int, Sequence[Assignment]], after: Mapping[int, Sequence[Assignment]]
) -> tuple[Places, Places]:
    """The places, by their replica's rows, that do not have the same worker before and after: with
    those who were there, and with those who are there now."""
    old: dict[Coordinate, Member] = {}
    new: dict[Coordinate, Member] = {}
    for replica in {**before, **after}:
        row, now = before.get(replica, ()), after.get(replica, ())
        if row != now:
            # Who stays mostly has the same object in both rows, and identity is compared faster.
            after_ids = set(map(id, now))
            were = dict([each for each in row if id(each) not in after_ids])
            are: Places = {}
            if len(now) > len(row) - len(were):
                before_ids = set(map(id, row))
                are = dict([each for each in now if id(each) not in before_ids])
            old |= {place: member for place, member in were.items() if are.get(place) != member}
            new |= {place: member for place, member in are.items() if were.get(place) != member}
    return old, new


def _brief(layout: ParallelLayout | None, known: ParallelLayout | None = None) -> object:
    """What identifies a layout: a whole replica owns its homes, so its number suffices; so does
    that of a replica, in a tuple, which is the same in the `known` layout. Of others it is what
    their slots own besides their homes."""
    if layout is None:
        return None
    same = {replica.replica: replica for replica in known.replicas} if known else {}
    replicas = [
        each.replica
        if each.degree == layout.tp_base
        else (each.replica,)
        if same.get(each.replica) == each
        else (each.replica, each.active, [_adopted(shards) for shards in each.shards.axes])
        for each in layout.replicas
    ]
    return layout.tp_base, layout.homes, replicas


def _adopted(shards: AxisShards) -> list[tuple[Range, ...]]:
    return [pieces[1:] for pieces in shards.owned]


@dataclass(frozen=True, slots=True)
class NoPlan:
    """The job cannot continue; `reason` says why. `lacks_state`: the workers do not hold all of the
    state together, which a checkpoint may have."""

    reason: str
    lacks_state: bool = False
