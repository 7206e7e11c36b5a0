"""The plan: one value with everything that the workers need to train after a start or a failure.

The controller publishes a plan once, under the key of its generation number, and never rewrites it.
A plan validates itself on construction. Its digest shows that two processes have the same plan, so
they can never follow two controllers or two versions of a decision.

The fields of `Decision` concern the job as a whole. `Plan` adds the fields with an entry for each
replica. Most replicas do not change, so a published plan carries only their differences from the
previous plan (`elastic.protocol.plan_delta`).

The fields may change in any release that raises `PROTOCOL`, since no plan outlives its job's store.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from dataclasses import dataclass
from enum import StrEnum
from functools import cached_property
from itertools import chain, product
from operator import eq, itemgetter
from typing import Any

import msgspec
from msgspec.structs import asdict

from everstep.elastic.checkpoint.ids import CheckpointId
from everstep.elastic.protocol.anomalies import AnomalyKind, WrongRun
from everstep.elastic.protocol.snapshots import Guest, RankSetup
from everstep.elastic.protocol.topology import Layout, Member, RankPlacement
from everstep.health.events import DeviceId
from everstep.ntp.layout.coordinate import Coordinate
from everstep.ntp.layout.ranges import Range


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

    `suspects` are the workers that computed it. `has_moved` means that other workers have replaced
    them, so a rerun can show whether the suspects were at fault. A step that has no suspects is
    rerun on the same GPUs.
    """

    step: int
    kind: AnomalyKind
    suspects: tuple[Member, ...]
    has_moved: bool
    untested: tuple[DeviceId, ...] = ()
    """The suspected GPUs that the job cannot spare together with the `suspects`."""
    failures: int = 1
    """The number of plans in which the step has gone wrong."""
    seen: WrongRun = WrongRun()  # noqa: RUF009
    """The run with which this one is compared."""
    layout: int = 0
    """A checksum of how that run divided its batch, on which the random numbers depend."""
    has_same_layout: bool = True
    is_explained: bool = False
    """Whether that run's cause is known, so that a normal rerun has nothing to add."""
    control: tuple[DeviceId, ...] = ()
    """Other GPUs that may sit out instead, for the same smaller layout as without the suspects."""
    is_control: bool = False
    """Whether they do, so that the suspects meet that layout's random numbers."""
    proven: tuple[DeviceId, ...] = ()
    """The GPUs that a replay of the step has proven wrong. Any that still train are needed."""

    @property
    def tests_gpus(self) -> bool:
        """Whether the step was to run without some GPUs, whose workers may have ended since."""
        return bool(self.suspects) or self.has_moved

    @property
    def is_second_run(self) -> bool:
        """Whether the step has gone wrong only once, for an unknown reason."""
        return self.failures == 1 and not self.is_explained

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
    resume_step: int
    """The first step that runs under this plan."""
    redone: bool
    """Whether work on `resume_step` had begun and is discarded."""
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
    megatron: RankSetup
    """How the ranks load their state, and how they train."""
    checkpoint: CheckpointId | None = None
    """The checkpoint to load, if any."""
    left_out: tuple[Range, ...] = ()
    """The steps that training skips. Each uses up its batch, as with --iterations-to-skip."""
    pending_rerun: PendingRerun | None = None
    """The step with a suspicious result that must be rerun under this plan. It is usually the
    first."""
    full_replicas: int = 0
    """The job's current size in replicas, or 0 if that is both its initial and its largest size."""

    @property
    def rolls_back(self) -> bool:
        """Whether the job rolls back to a checkpoint or to its start, and repeats steps."""
        return self.action is Action.RESTORE

    def decision_fields(self) -> dict[str, Any]:
        """Return the fields of `Decision` by name."""
        return {name: getattr(self, name) for name in Decision.__struct_fields__}


class Plan(Decision, frozen=True, array_like=True, kw_only=True, dict=True):
    """The controller's decision on how the job trains: each replica's workers and samples.

    Frequently used derived values are cached in `__dict__`. The constructor raises ValueError if
    fields contradict each other.
    """

    placement: tuple[RankPlacement, ...]
    """The workers and their positions (replica, pipeline stage, TP slot), in order of rank."""
    stages: int
    """The number of pipeline stages. A guest may have fewer (`stages_of`)."""
    layout: Layout
    """The tensor-parallel layout of the replicas, which is the same in all pipeline stages."""
    batch_split: tuple[int, ...]
    """The local batch size of each replica, in the layout's order."""

    def __post_init__(self) -> None:
        broken = [rule for rule, holds in self._rules().items() if not holds]
        if broken:
            raise ValueError(f"Plan {self.generation} violates these rules: {'; '.join(broken)}.")

    def _rules(self) -> dict[str, bool]:
        """Return whether each rule of a valid plan holds."""
        # A job may have a hundred thousand ranks, so the loops over them run in C.
        replicas = self.layout.replicas
        slots = chain.from_iterable(
            product((replica.replica,), range(self.stages_of(replica.replica)), replica.active)
            for replica in replicas
        )
        return {
            "placement fills the layout's slots in every stage, in order of rank": (
                len(self.placement) == sum(r.degree * self.stages_of(r.replica) for r in replicas)
                and all(map(eq, map(itemgetter(0), self.placement), slots))
            ),
            "no worker is placed twice": len(self.members) == len(self.placement),
            "each replica has a local batch": len(self.batch_split) == len(replicas)
            and min(self.batch_split) >= 0,
            "a checkpoint is named if and only if the state comes from one": (
                (self.checkpoint is None) == (self.state_source is not StateSource.CHECKPOINT)
            ),
            "steps count from 0 and generations from 1": self.resume_step >= 0
            and self.generation >= 1,
            "the throughput is positive": self.throughput > 0,
        }

    @cached_property
    def digest(self) -> str:
        """The SHA-256 of the plan's canonical encoding."""
        # The positions follow from the layout.
        fields = asdict(self) | {"placement": list(map(itemgetter(1), self.placement))}
        return hashlib.sha256(msgspec.json.encode(fields)).hexdigest()

    @property
    def guests(self) -> tuple[Guest, ...]:
        """The reduced-TP replicas that run outside Megatron's torch.distributed world."""
        return self.megatron.guests

    @property
    def is_in_place(self) -> bool:
        """Whether some ranks have already run the script in their process."""
        return self.megatron.in_place

    def skips(self, step: int) -> bool:
        """Return whether the job skips the iteration of `step`."""
        return any(part.start <= step < part.stop for part in self.left_out)

    @cached_property
    def members(self) -> frozenset[Member]:
        """The workers that have a rank."""
        return frozenset(map(itemgetter(1), self.placement))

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

    def degrees(self) -> tuple[tuple[int, ...], ...]:
        """Return the TP degree of each replica in each pipeline stage."""
        return tuple((it.degree,) * self.stages_of(it.replica) for it in self.layout.replicas)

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
        """The workers of all reduced-TP replicas."""
        rows = (self.rows[replica] for guest in self.guests for replica in guest.replicas)
        return frozenset(member for row in rows for _, member in row)

    @cached_property
    def full_tp_replicas(self) -> tuple[int, ...]:
        """The indices of all replicas except those that run at reduced TP."""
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


@dataclass(frozen=True, slots=True)
class NoPlan:
    """The planner's result when the job cannot continue."""

    reason: str
