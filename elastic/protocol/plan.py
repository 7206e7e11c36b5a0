"""The plan: one value with everything that the workers need to train after a start or a failure.

The controller publishes a plan once, under the key of its generation number, and never rewrites it.
A plan validates itself on construction. The ranks compare its digest over the new world group
before they act, so they can never follow two controllers or two versions of a decision.

The fields of `Decision` concern the job as a whole. `Plan` adds the fields with an entry for each
replica. Most replicas do not change, so a published plan carries only their differences from the
previous plan (`elastic.protocol.plan_delta`).
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Mapping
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
from everstep.elastic.protocol.anomalies import AnomalyKind, WrongRun
from everstep.elastic.protocol.kept_gradients import KeptGradients, LocalBatch
from everstep.elastic.protocol.snapshots import Guest, MegatronPlan
from everstep.elastic.protocol.topology import Member, RankPlacement
from everstep.elastic.protocol.updates import Update
from everstep.health.events import DeviceId
from everstep.ntp.layout.expert_parallel import EpGroups, ExpertMap, together
from everstep.ntp.layout.geometry import AxisShards, ParallelLayout, ReplicaLayout, SlotRef
from everstep.ntp.layout.groups import Coordinate, GroupSpec, groups_of
from everstep.ntp.layout.optimizer_shards import OptimizerShard
from everstep.ntp.layout.ranges import Range
from everstep.ntp.layout.reshard_plan import ReshardPlan
from everstep.ntp.layout.roles import Holders, part_of


class Action(StrEnum):
    """The way in which a plan responds to a failure or another change."""

    CONTINUE = "CONTINUE"
    REDUCE_TP = "REDUCE_TP"
    GROW_TP = "GROW_TP"
    SWAP_SPARE = "SWAP_SPARE"
    DROP_REPLICA = "DROP_REPLICA"
    RESIZE = "RESIZE"
    RESTORE = "RESTORE"
    HALT = "HALT"


class StateSource(StrEnum):
    """The origin of the training state with which a plan starts."""

    INITIALIZE = "initialize"
    PEERS = "peers"
    CHECKPOINT = "checkpoint"


@dataclass(frozen=True, slots=True)
class PendingRerun:
    """A step with a suspicious result that still has to be rerun on other GPUs.

    No other replica could rerun it. `suspects` are the workers that computed it. `has_moved` means
    that other workers have replaced them, so a rerun can show whether the suspects were at fault.
    `has_resumed` means that this step already ended the job once, before a restart. The later
    fields are for Megatron's loop, on which the same GPUs rerun a step that has no suspects.
    """

    step: int
    kind: AnomalyKind
    suspects: tuple[Member, ...]
    has_moved: bool
    has_resumed: bool = False
    untested: tuple[DeviceId, ...] = ()
    """The suspected GPUs that the job cannot spare together with the `suspects`."""
    since: float = 0.0
    """The time of the step's first anomaly."""
    failures: int = 1
    """The number of plans in which the step has gone wrong."""
    seen: WrongRun = WrongRun()  # noqa: RUF009
    """The run with which this one is compared."""
    layout: int = 0
    """A checksum of how that run divided its batch, on which the random numbers depend."""
    has_same_layout: bool = True
    has_same_weights: bool = True
    """False if earlier steps had to be repeated, which nondeterministic kernels do differently."""
    is_counted: bool = False
    """Whether that run already counts as a transient error."""
    control: tuple[DeviceId, ...] = ()
    """Other GPUs without which the job has the same smaller layout as without the suspects."""
    is_control: bool = False
    """Whether those sit out instead, so that the suspects meet that layout's random numbers."""
    is_settled: bool = False
    """Whether other GPUs have confirmed the result, so that this run is the one to keep."""

    @property
    def tests_gpus(self) -> bool:
        """Whether the step was to run without some GPUs, whose workers may have ended since."""
        return bool(self.suspects) or self.has_moved

    @property
    def sitting_out(self) -> frozenset[DeviceId]:
        """The GPUs that should take no part in the rerun."""
        suspects = (member.device for member in self.suspects)
        return frozenset(self.control if self.is_control else suspects)

    @property
    def lacks_control(self) -> bool:
        """Whether only other GPUs have run the step in this layout, though the suspects could."""
        is_elsewhere = self.has_moved and not self.has_same_layout
        return is_elsewhere and bool(self.control) and not self.is_control


@dataclass(frozen=True, slots=True)
class Alternative:
    """An action that the planner rejected, with its throughput relative to the healthy job."""

    action: Action
    throughput: float
    why_not: str


class Decision(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The fields of a plan that concern the whole job. A `PlanChange` copies them unchanged."""

    generation: int
    """The plan's generation number, which starts at 1 and rises with each reconfiguration."""
    action: Action
    """The plan's response to the failure or other change."""
    donors: tuple[RankPlacement, ...]
    """The surviving workers that get no rank in this plan, and only send their shards to others."""
    movers: tuple[RankPlacement, ...]
    """The surviving workers that move to another position (replica, pipeline stage, TP rank), each
    listed with its old position. They send their old shards and receive new ones. If another worker
    fills the old position of a mover or donor, that position is listed with a replica number beyond
    the job's real ones (`trainer.own_loop.planning.reshard_moves`)."""
    newcomers: tuple[Member, ...]
    """The workers that start without training state, and discard any that they held. Empty if no
    worker's state is used."""
    source_generation: int
    """The recovery generation whose parallel layout the workers' state has before resharding, or 0
    if no worker's state is used."""
    moves: tuple[ReshardPlan, ...]
    """The distinct sets of shard transfers from the layout of `source_generation` to the new one.
    They are empty if the workers derive their own transfers (`recuts`), or if a job with the
    distributed optimizer loads a checkpoint."""
    moves_of_stages: tuple[int, ...]
    """The index into `moves` for each pipeline stage. Most stages have the same moves."""
    resume_step: int
    """The first step that runs under this plan."""
    apply_vote: tuple[float, ...] | None
    """The result of the final all-reduce (commit vote) of the step before `resume_step`, for
    surviving workers that have yet to apply that step."""
    redone: bool
    """Whether work on `resume_step` had begun and is discarded, except for gradients that can be
    reused."""
    state_source: StateSource
    """The origin of the training state."""
    rendezvous: str
    """The host:port of the rendezvous store through which the ranks build their communicators."""
    throughput: float
    """The estimated throughput relative to the job without failures."""
    alternatives: tuple[Alternative, ...]
    """The actions that the planner considered and rejected."""
    reason: str
    """The explanation of the plan, for the journal."""
    unbroken: bool = False
    """An unused field that keeps its position in the encoding."""
    checkpoint: CheckpointId | None = None
    """The checkpoint to load, if any. Only the workers that receive no shards from other workers
    read it."""
    sources: tuple[CheckpointSource, ...] = ()
    """The node disks that have the checkpoint's shards. Empty if it is in checkpoint.location."""
    left_out: tuple[Range, ...] = ()
    """The indices of the global batches that training skips (`elastic.protocol.data_order`). On
    Megatron's loop, a skipped batch uses up its step, as with --iterations-to-skip."""
    pending_rerun: PendingRerun | None = msgspec.field(default=None, name="doubt")
    """The step with a suspicious result that must be rerun under this plan. It is usually the
    first."""
    holders: Holders = ()
    """The replicas that hold each shard of the distributed optimizer, with the owner first
    (`ntp.layout.roles`). Empty if every replica holds the whole optimizer state."""
    part_moves: tuple[tuple[int, tuple[int, ...]], ...] = ()
    """An unused field that keeps its position in the encoding."""

    def moves_of(self, stage: int) -> ReshardPlan:
        """Return the shard transfers of a pipeline stage."""
        return self.moves[self.moves_of_stages[stage]]

    @property
    def tier(self) -> Tier:
        """The storage tier of the plan's checkpoint, if the plan has one."""
        return Tier.LOCAL if self.sources else Tier.SHARED

    @property
    def rolls_back(self) -> bool:
        """Whether the job rolls back to a checkpoint or to its start, and repeats steps."""
        return self.action is Action.RESTORE

    def skips(self, step: int) -> bool:
        """Return whether Megatron's loop skips the iteration of `step`."""
        return any(part.start <= step < part.stop for part in self.left_out)

    def decision_fields(self) -> dict[str, Any]:
        """Return the fields of `Decision` by name."""
        return {name: getattr(self, name) for name in Decision.__struct_fields__}


class Plan(Decision, frozen=True, array_like=True, kw_only=True, dict=True):
    """The controller's decision on how the job trains: each replica's workers, shards and samples.

    Fields are encoded by position, and two versions work together during a rolling upgrade. So
    never remove a field. Add a new field last, both here and in `elastic.protocol.plan_delta`, and
    omit its default from the digest. Frequently used derived values are cached in `__dict__`.

    The constructor raises ValueError if fields contradict each other.
    """

    placement: tuple[RankPlacement, ...]
    """The workers and their positions (replica, pipeline stage, TP slot), in order of rank."""
    stages: int
    """The number of pipeline stages. A guest may have fewer (`stages_of`)."""
    layout: ParallelLayout
    """The tensor-parallel layout of the replicas, which is the same in all pipeline stages."""
    source_layout: ParallelLayout | None
    """The tensor-parallel layout of the workers' state before resharding, or None if no worker's
    state is used."""
    kept_replicas: tuple[int, ...]
    """The replicas that keep their tensor-parallel and pipeline communicators."""
    batch_split: tuple[int, ...]
    """The local batch size of each replica, in the layout's order."""
    kept_gradients: KeptGradients | None = msgspec.field(default=None, name="salvage")
    """The gradients that are kept from an interrupted attempt at `resume_step`, if any."""
    draws_by_counters: bool = False
    """Whether initial weights use counter-based random numbers (`initial_weights`)."""
    first_sample: int | None = None
    """The global index of the first sample of `resume_step`, or None as long as no step has
    deferred samples to a later one (`elastic.protocol.data_order`)."""
    ep_groups: EpGroups | None = msgspec.field(default=None, name="teams")
    """The job's expert-parallel and context-parallel (CP) groups, if any. The replicas of a CP
    group compute their local batches together."""
    megatron: MegatronPlan | None = msgspec.field(default=None, name="snapshots")
    """The additional fields for Megatron's loop, on which no state moves between workers."""
    full_replicas: int = 0
    """The job's current size in replicas, or 0 if that is both its initial and its largest size."""
    most_replicas: int = 0
    """The job's largest number of replicas if the plan reshards a distributed optimizer (`recuts`),
    and otherwise 0."""
    source_holders: Holders = ()
    """The replicas that held each shard of the distributed optimizer before resharding."""
    keeps_kernels: bool = False
    """Whether the run keeps the defaults of the version that started it: deterministic kernels and
    megatron-core's local layers."""
    update: Update | None = None
    """On everstep's loop, the training stages after every applied `everstep update`
    (`elastic.controller.updates`)."""
    trial: Update | None = None
    """On everstep's loop, the training stages of a new `everstep update` that this plan tries out
    in place of `update`."""
    has_warning: bool = False
    """Whether `reason` contains a warning that a worker may run out of memory."""
    only_saves: bool = False
    """On everstep's loop, whether the workers run no step, and wait for the order to save."""

    def __post_init__(self) -> None:
        # A job may have a hundred thousand ranks, so the loops over them run in C.
        members = self.members
        left = [place.slot_ref for place, _ in (*self.donors, *self.movers)]
        leavers = {member for _, member in (*self.donors, *self.movers)}
        replicas = {replica.replica: set(replica.active) for replica in self.layout.replicas}
        slots = chain.from_iterable(
            product((replica.replica,), range(self.stages_of(replica.replica)), replica.active)
            for replica in self.layout.replicas
        )
        conditions = {
            "placement fills the layout's slots in every stage, in order of rank": (
                len(self.placement)
                == sum(r.degree * self.stages_of(r.replica) for r in self.layout.replicas)
                and all(map(eq, map(itemgetter(0), self.placement), slots))
            ),
            "each stage has its moves": len(self.moves_of_stages) == self.stages
            and (set(self.moves_of_stages) == set(range(len(self.moves))) or bool(self.part_moves)),
            "optimizer shards are held by replicas, and differ": all(
                replicas.keys() >= set(holders) and len(set(holders)) == len(holders) > 0
                for holders in self.holders
            ),
            "no worker is placed twice": len(members) == len(self.placement) + len(self.donors),
            "newcomers take part": members.issuperset(self.newcomers),
            "movers and donors survive": leavers.isdisjoint(self.newcomers),
            "movers are placed, and donors are not": len(leavers) == len(left)
            and members.issuperset(leavers),
            "the old slots of movers and donors are vacant": not any(
                ref.slot in replicas.get(ref.replica, ()) for ref in left
            ),
            "each replica has a local batch": len(self.batch_split) == len(replicas)
            and min(self.batch_split) >= (self.ep_groups is None and self.megatron is None),
            "state has a source if and only if it is not newly initialized": (
                self.source_layout is None
            )
            == (self.source_generation == 0),
            "a checkpoint is named if and only if the state comes from one": (
                (self.checkpoint is None) == (self.state_source is not StateSource.CHECKPOINT)
            ),
            "steps count from 0 and generations from 1": self.resume_step >= 0
            and self.generation >= 1,
            "kept groups belong to replicas": replicas.keys() >= set(self.kept_replicas),
            "the throughput is positive": self.throughput > 0,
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
                kept.replica in replicas and 0 < kept.generation < self.generation
                for kept in self.kept_gradients.kept
            ),
        }
        broken = [condition for condition, holds in conditions.items() if not holds]
        if broken:
            rules = "; ".join(broken)
            raise ValueError(f"Plan {self.generation} violates these rules: {rules}.")

    @cached_property
    def digest(self) -> str:
        """The SHA-256 of the plan's canonical encoding.

        The keys are the encoded field names, so a renamed field keeps its old name in the digest.
        """
        encoded = dict(zip(self.__struct_encode_fields__, astuple(self), strict=True))
        del encoded["draws_by_counters"], encoded["keeps_kernels"], encoded["has_warning"]
        del encoded["only_saves"]
        if self.first_sample is None:
            del encoded["first_sample"]
        if self.ep_groups is None:
            del encoded["teams"]
        if self.megatron is None:
            del encoded["snapshots"]
        else:
            encoded["snapshots"] = self.megatron.digested
        if not self.full_replicas:
            del encoded["full_replicas"]
        if not self.most_replicas and not self.source_holders:
            del encoded["most_replicas"], encoded["source_holders"]
        if self.update is None and self.trial is None:
            del encoded["update"], encoded["trial"]
        encoded["layout"] = _brief(self.layout)
        encoded["source_layout"] = _brief(self.source_layout, self.layout)
        # The positions follow from the layout.
        encoded["placement"] = list(map(itemgetter(1), self.placement))
        return hashlib.sha256(msgspec.json.encode(encoded)).hexdigest()

    @cached_property
    def members(self) -> frozenset[Member]:
        """All workers that train under this plan, or only hand over their shards for it."""
        return frozenset(chain(map(itemgetter(1), self.placement), map(itemgetter(1), self.donors)))

    @property
    def participants(self) -> tuple[RankPlacement, ...]:
        """All workers that take part in resharding, by rank.

        First come those that will train, and then those that only hand over their shards.
        """
        return self.placement + self.donors

    def part_of(self, replica: int) -> OptimizerShard | None:
        """Return a replica's optimizer shard, or None without the distributed optimizer."""
        return part_of(self.holders, replica)

    @property
    def recuts(self) -> bool:
        """Whether workers reshard from or to a layout that uses the distributed optimizer.

        Each worker then computes its own transfers (`own_loop.planning.shard_moves`), instead of
        reading them from the plan's `moves`.
        """
        return self.state_source is StateSource.PEERS and bool(self.holders or self.source_holders)

    def survivors(self, stage: int) -> dict[int, SlotRef]:
        """Map each surviving worker of a pipeline stage to its previous replica and TP rank.

        The keys are ranks in the process group used for resharding. Only plans with expert
        parallelism or optimizer resharding (`recuts`) record the replica count that this needs.
        """
        grid = self.ep_groups.replicas if self.ep_groups else self.most_replicas
        moved = {member: old for old, member in self.movers}
        new = set(self.newcomers)
        return {
            # An old position that another worker fills has a replica number beyond the grid.
            rank: SlotRef(old.replica % grid, old.slot)
            for rank, (place, member) in enumerate(self.participants)
            if (old := moved.get(member, place)).stage == stage and member not in new
        }

    def survives(self, member: Member) -> bool:
        """Return whether a worker carries its existing training state into this plan."""
        return self.source_layout is not None and member not in self.newcomers

    def has_new_position(self, member: Member) -> bool:
        """Return whether a worker gets a replica, stage or TP rank that it did not have before."""
        return member in self.newcomers or any(member == mover for _, mover in self.movers)

    def reads(self, place: Coordinate) -> bool:
        """Return whether the worker at `place` reads a checkpoint instead of receiving shards."""
        moves = self.moves_of(place.stage).moves
        return self.checkpoint is not None and all(m.target != place.slot_ref for m in moves)

    def reports_at_once(self, member: Member) -> bool:
        """Return whether a worker is the first or last rank, which report each step immediately.

        The two are on different nodes if the job has several. Their reports suffice to log a step.
        """
        return member in (self.whole_placement[0].member, self.whole_placement[-1].member)

    @property
    def guests(self) -> tuple[Guest, ...]:
        """The reduced-TP replicas that run outside Megatron's torch.distributed world."""
        return self.megatron.guests if self.megatron else ()

    @property
    def is_in_place(self) -> bool:
        """Whether some ranks on Megatron's loop have already run the script in their process."""
        return self.megatron is not None and self.megatron.in_place

    def guest_of(self, replica: int) -> Guest | None:
        """Return the group of reduced-TP replicas that `replica` belongs to, or None."""
        return next((guest for guest in self.guests if replica in guest.replicas), None)

    @cached_property
    def shorter_replicas(self) -> Mapping[int, int]:
        """The number of pipeline stages of each replica that has fewer than the job."""
        return {replica: it.stages for it in self.guests if it.stages for replica in it.replicas}

    def stages_of(self, replica: int) -> int:
        """Return a replica's number of pipeline stages."""
        return self.shorter_replicas.get(replica, self.stages)

    @cached_property
    def guest_members(self) -> frozenset[Member]:
        """The workers of all reduced-TP replicas on Megatron's loop."""
        rows = (self.rows[replica] for guest in self.guests for replica in guest.replicas)
        return frozenset(member for row in rows for _, member in row)

    @cached_property
    def full_tp_replicas(self) -> tuple[int, ...]:
        """The indices of all replicas except those that run at reduced TP on Megatron's loop."""
        guests = {replica for guest in self.guests for replica in guest.replicas}
        return tuple(replica for replica in self.rows if replica not in guests)

    @cached_property
    def whole_placement(self) -> tuple[RankPlacement, ...]:
        """The workers in Megatron's torch.distributed world, which excludes reduced-TP replicas.

        The list starts with Megatron's first rank and ends with its last rank.
        """
        if not self.guests:
            return self.placement
        return tuple(chain.from_iterable(self.rows[replica] for replica in self.full_tp_replicas))

    def megatron_rank(self, place: Coordinate) -> int:
        """Return a worker's global rank in Megatron's order, with reduced-TP replicas last."""
        guest = self.guest_of(place.replica)
        if guest is None:
            return self.rank_in_world(place)
        before = self.guests[: self.guests.index(guest)]
        others = sum(len(self.rows[replica]) for earlier in before for replica in earlier.replicas)
        return len(self.whole_placement) + others + self.rank_in_world(place)

    def rank_in_world(self, place: Coordinate) -> int:
        """Return the rank of the worker at `place` in its torch.distributed world.

        Full-TP replicas share Megatron's world, and each group of reduced-TP replicas has its own.
        """
        assert self.megatron is not None
        guest = self.guest_of(place.replica)
        replicas = guest.replicas if guest else self.full_tp_replicas
        adjacent = self.megatron.adjacent_replicas or len(replicas)
        block, within = divmod(self._numbers_in_world[place.replica], adjacent)
        row = (block * self.stages_of(place.replica) + place.stage) * adjacent + within
        active = self.layout.replica(place.replica).active
        return row * len(active) + active.index(place.slot)

    @cached_property
    def _numbers_in_world(self) -> Mapping[int, int]:
        worlds = self.full_tp_replicas, *(guest.replicas for guest in self.guests)
        return {replica: number for world in worlds for number, replica in enumerate(world)}

    def groups_of(self, rank: int) -> tuple[GroupSpec, ...]:
        """Return the process groups that a worker's global `rank` belongs to, in creation order."""
        return groups_of(
            rank, self.layout, self.stages, len(self.donors), self.ep_groups, self.holders
        )

    def reshard_ranks(self, stage: int) -> dict[SlotRef, int]:
        """Map a stage's (replica, TP rank) pairs, old and new, to ranks of the resharding group."""
        ranks = {
            place.slot_ref: rank
            for rank, (place, _) in enumerate(self.participants)
            if place.stage == stage
        }
        for old, member in self.movers:
            if old.stage == stage:
                ranks[old.slot_ref] = next(
                    rank for rank, placed in enumerate(self.placement) if placed.member == member
                )
        return ranks

    @cached_property
    def rows(self) -> Mapping[int, tuple[RankPlacement, ...]]:
        """The workers of each replica, with their coordinates."""
        rows: dict[int, tuple[RankPlacement, ...]] = {}
        begin = 0
        for replica in self.layout.replicas:
            end = begin + replica.degree * self.stages_of(replica.replica)
            rows[replica.replica] = self.placement[begin:end]
            begin = end
        return rows

    @property
    def ep_group_size(self) -> int:
        """The number of replicas in a full EP group, or 1 in a job without EP groups."""
        return self.ep_groups.size if self.ep_groups else 1

    def ep_group_of(self, replica: int) -> int:
        """Return the index of a replica's EP group."""
        return replica // self.ep_group_size

    @cached_property
    def by_ep_group(self) -> Mapping[int, tuple[ReplicaLayout, ...]]:
        """The replicas of each EP group."""
        return together(self.layout.replicas, self.ep_group_size)

    def ep_group_row(self, ep_group: int) -> tuple[RankPlacement, ...]:
        """Return an EP group's workers with their coordinates, or () if it is not in the plan."""
        return tuple(
            assignment
            for layout in self.by_ep_group.get(ep_group, ())
            for assignment in self.rows[layout.replica]
        )

    def context_groups(self, ep_group: int) -> list[tuple[ReplicaLayout, ...]]:
        """Return the replicas of an EP group, divided into context-parallel groups."""
        return list(
            together(
                self.by_ep_group[ep_group], self.ep_groups.context if self.ep_groups else 1
            ).values()
        )

    def ep_group_batches(self, step: int, ep_group: int) -> list[LocalBatch]:
        """Return the local batches of `step` in an expert-parallel group, one per CP group."""
        first = self.by_ep_group[ep_group][0].replica
        shares = dropwhile(lambda entry: entry[0] < first, self.local_batches(step))
        own = dict(islice(shares, len(self.by_ep_group[ep_group])))
        groups = self.context_groups(ep_group)
        return [LocalBatch.of_all([own[layout.replica] for layout in group]) for group in groups]

    @cached_property
    def experts(self) -> ExpertMap | None:
        """The placement of the experts, in a job with expert parallelism."""
        return self._experts_in(self.layout)

    @cached_property
    def source_experts(self) -> ExpertMap | None:
        """The placement of the experts before this plan's resharding, in `source_layout`."""
        return self._experts_in(self.source_layout)

    def _experts_in(self, layout: ParallelLayout | None) -> ExpertMap | None:
        ep_groups = self.ep_groups
        return ExpertMap(ep_groups, layout) if ep_groups and ep_groups.atoms and layout else None

    def size_of(self, step: int) -> int:
        """Return the number of samples of a step."""
        if self.kept_gradients is not None and step == self.resume_step:
            return self.kept_gradients.samples
        return sum(self.batch_split)

    def first_of(self, step: int) -> int | None:
        """Return the index of the first sample of `step`, for a step from `resume_step` onward.

        Returns None as long as every step has had the full global batch (see `first_sample`).
        """
        if self.first_sample is None or step == self.resume_step:
            return self.first_sample
        between = (step - self.resume_step - 1) * sum(self.batch_split)
        return self.first_sample + self.size_of(self.resume_step) + between

    def local_batches(self, step: int) -> Iterator[tuple[int, LocalBatch]]:
        """Yield each replica's number and its local batch of `step`."""
        numbers = [replica.replica for replica in self.layout.replicas]
        if self.kept_gradients is None or step != self.resume_step:
            stops = accumulate(self.batch_split)
            for number, size, stop in zip(numbers, self.batch_split, stops, strict=True):
                yield number, LocalBatch((), (Range(stop - size, stop),) if size else ())
            return
        kept = {entry.replica: entry.samples for entry in self.kept_gradients.kept}
        fresh = self.kept_gradients.fresh(self.kept_gradients.samples)
        for number, samples in zip(numbers, fresh, strict=True):
            yield number, LocalBatch(kept.get(number, ()), samples)

    def is_continued(self, step: int) -> bool:
        """Return whether `step` uses gradients that were kept from an interrupted attempt."""
        kept_gradients = self.kept_gradients if step == self.resume_step else None
        return kept_gradients is not None and kept_gradients.kept_samples > 0

    def kept_from(self, replica: int) -> int:
        """Return the number of the plan under which a replica computed its reused gradients.

        Returns 0 if the replica reuses no gradients from an interrupted step.
        """
        kept = self.kept_gradients.kept if self.kept_gradients else ()
        return next((entry.generation for entry in kept if entry.replica == replica), 0)

    def stage_ranks(self) -> dict[SlotRef, int]:
        """Number the (replica, TP rank) pairs of a pipeline stage. All stages number them alike."""
        return {ref: rank for rank, ref in enumerate(self.layout.slots())}

    def degrees(self) -> tuple[tuple[int, ...], ...]:
        """Return the TP degree of each replica in each pipeline stage."""
        return tuple((it.degree,) * self.stages_of(it.replica) for it in self.layout.replicas)


def _brief(layout: ParallelLayout | None, known: ParallelLayout | None = None) -> object:
    """Return a compact description of a parallel layout, for computing the plan's digest.

    A replica at full TP is described by its index alone. A replica that is unchanged from `known`
    is described by its index in a tuple. Any other replica also lists the shards that it took over
    from lost ranks.
    """
    if layout is None:
        return None
    same = {replica.replica: replica for replica in known.replicas} if known else {}
    replicas = [
        replica_layout.replica
        if replica_layout.degree == layout.tp_base
        else (replica_layout.replica,)
        if same.get(replica_layout.replica) == replica_layout
        else (
            replica_layout.replica,
            replica_layout.active,
            [_adopted(shards) for shards in replica_layout.shards.axes],
        )
        for replica_layout in layout.replicas
    ]
    return layout.tp_base, layout.base_shards, replicas


def _adopted(shards: AxisShards) -> list[tuple[Range, ...]]:
    return [pieces[1:] for pieces in shards.owned]


@dataclass(frozen=True, slots=True)
class NoPlan:
    """The planner's result when the job cannot continue.

    `lacks_state` means that the survivors lack part of the training state, which a checkpoint may
    have.
    """

    reason: str
    lacks_state: bool = False
