"""The plan of a job on the frozen loop, whose workers reshard their state among each other.

It lies outside `trainer.own_loop`, because the decoder of messages needs both types of plans.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from functools import cached_property
from itertools import accumulate, dropwhile, islice
from typing import Any

from everstep.elastic.checkpoint.manifest import Tier
from everstep.elastic.checkpoint.node_local import CheckpointSource
from everstep.elastic.protocol.kept_gradients import KeptGradients, LocalBatch
from everstep.elastic.protocol.plan import Plan, StateSource, brief
from everstep.elastic.protocol.topology import Member, RankPlacement
from everstep.elastic.protocol.updates import Update
from everstep.ntp.layout.expert_parallel import EpGroups, ExpertMap, together
from everstep.ntp.layout.geometry import ParallelLayout, ReplicaLayout, SlotRef
from everstep.ntp.layout.groups import Coordinate, GroupSpec, groups_of
from everstep.ntp.layout.optimizer_shards import OptimizerShard
from everstep.ntp.layout.ranges import Range
from everstep.ntp.layout.reshard_plan import ReshardPlan
from everstep.ntp.layout.roles import Holders, part_of


class OwnLoopPlan(Plan, frozen=True, tag="OwnLoopPlan", array_like=True, kw_only=True):
    """A plan that also says which shards and gradients the workers keep, and which they send.

    The ranks compare its digest over the new world group before they act. A new field must also be
    added to `elastic.protocol.frozen_plan_delta`.
    """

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
    apply_vote: tuple[float, ...] | None
    """The result of the final all-reduce (commit vote) of the step before `resume_step`, for
    surviving workers that have yet to apply that step."""
    source_layout: ParallelLayout | None
    """The tensor-parallel layout of the workers' state before resharding, or None if no worker's
    state is used."""
    kept_replicas: tuple[int, ...]
    """The replicas that keep their tensor-parallel and pipeline communicators."""
    kept_gradients: KeptGradients | None = None
    """The gradients that are kept from an interrupted attempt at `resume_step`, if any."""
    ep_groups: EpGroups | None = None
    """The job's expert-parallel and context-parallel (CP) groups, if any. The replicas of a CP
    group compute their local batches together."""
    sources: tuple[CheckpointSource, ...] = ()
    """The node disks that have the checkpoint's shards. Empty if it is in checkpoint.location."""
    holders: Holders = ()
    """The replicas that hold each shard of the distributed optimizer, with the owner first
    (`ntp.layout.roles`). Empty if every replica holds the whole optimizer state."""
    source_holders: Holders = ()
    """The replicas that held each shard of the distributed optimizer before resharding."""
    most_replicas: int = 0
    """The job's largest number of replicas if the plan reshards a distributed optimizer (`recuts`),
    and otherwise 0."""
    draws_by_counters: bool = False
    """Whether initial weights use counter-based random numbers (`initial_weights`)."""
    keeps_kernels: bool = False
    """Whether the run keeps the defaults of the version that started it: deterministic kernels and
    megatron-core's local layers."""
    first_sample: int | None = None
    """The global index of the first sample of `resume_step`, or None as long as no step has
    deferred samples to a later one (`elastic.protocol.data_order`)."""
    update: Update | None = None
    """The training stages after every applied `everstep update`
    (`elastic.controller.updates`)."""
    trial: Update | None = None
    """The training stages of a new `everstep update` that this plan tries out
    in place of `update`."""
    has_warning: bool = False
    """Whether `reason` contains a warning that a worker may run out of memory."""
    only_saves: bool = False
    """Whether the workers run no step, and wait for the order to save."""

    def _rules(self) -> dict[str, bool]:
        members = self.members
        left = [place.slot_ref for place, _ in (*self.donors, *self.movers)]
        leavers = {member for _, member in (*self.donors, *self.movers)}
        replicas = {replica.replica: set(replica.active) for replica in self.layout.replicas}
        return super()._rules() | {
            "each stage has its moves": len(self.moves_of_stages) == self.stages
            and set(self.moves_of_stages) == set(range(len(self.moves))),
            "optimizer shards are held by replicas, and differ": all(
                replicas.keys() >= set(holders) and len(set(holders)) == len(holders) > 0
                for holders in self.holders
            ),
            "newcomers take part": members.issuperset(self.newcomers),
            "movers and donors survive": leavers.isdisjoint(self.newcomers),
            "movers are placed, and donors are not": len(leavers) == len(left)
            and members.issuperset(leavers),
            "the old slots of movers and donors are vacant": not any(
                ref.slot in replicas.get(ref.replica, ()) for ref in left
            ),
            "only a replica of an EP group may have no samples": self.ep_groups is not None
            or 0 not in self.batch_split,
            "state has a source if and only if it is not newly initialized": (
                self.source_layout is None
            )
            == (self.source_generation == 0),
            "kept groups belong to replicas": replicas.keys() >= set(self.kept_replicas),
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

    def _digested(self) -> dict[str, Any]:
        return super()._digested() | {"source_layout": brief(self.source_layout, self.layout)}

    def moves_of(self, stage: int) -> ReshardPlan:
        """Return the shard transfers of a pipeline stage."""
        return self.moves[self.moves_of_stages[stage]]

    @property
    def tier(self) -> Tier:
        """The storage tier of the plan's checkpoint, if the plan has one."""
        return Tier.LOCAL if self.sources else Tier.SHARED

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
