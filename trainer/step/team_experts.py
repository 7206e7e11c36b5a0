"""The state of the experts that a team owns, in one worker: its own, and those that it mirrors.

Each copy is a ShardState in the layout of teams (`ntp.layout.teams`). Behind the sync of the other
gradients, those of experts are summed over the teams, and given to the mirrors. So a worker that
votes has them for all of its copies, and a mirror applies the owner's update also if that is dead.

Both exchanges are in the group of the stage, behind the other gradients and not beside backward:
buckets that hooks launch could come in another order on two ranks.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

import torch

from everstep.elastic.protocol.expert_moves import expert_moves
from everstep.elastic.protocol.plan import Plan
from everstep.ntp.comm.exchange import Message
from everstep.ntp.comm.marked_exchange import MarkedExchange
from everstep.ntp.comm.process_groups import ProcessGroups
from everstep.ntp.layout.atoms import TensorSpec
from everstep.ntp.layout.geometry import SlotRef
from everstep.ntp.layout.groups import Coordinate
from everstep.ntp.layout.ranges import common
from everstep.ntp.layout.sync_plan import plan_sync
from everstep.ntp.model.local_shards import LocalShards
from everstep.ntp.reshard.chunks import TransferLimits
from everstep.ntp.reshard.layout_change import GainedAtoms, LayoutChange
from everstep.ntp.reshard.plan import Move, ReshardPlan
from everstep.ntp.reshard.run import FlatState, reshard
from everstep.ntp.sync.bucket_sync import SyncGroups
from everstep.ntp.sync.bundles import Bundle
from everstep.ntp.sync.grad_sync import GradientSync
from everstep.trainer.step.held_parts import HeldPart
from everstep.trainer.step.optim import AdamSettings
from everstep.trainer.step.shard_state import PERSISTENT, ShardState, state_dtype

MIRROR_TAG = 7

NextCopies = tuple[ShardState | LayoutChange, ...]
"""The copies of a worker under the next plan: each as it is, or what was received of it."""


class TeamExperts:
    """The copies that the worker at `place` holds under `plan`, and the sync of their gradients.

    `own` is what the model computes with, at `team_slot`. `counts`: it is in the first team.
    """

    def __init__(
        self,
        plan: Plan,
        place: Coordinate,
        held: tuple[HeldPart, ...],
        groups: ProcessGroups,
        bucket_bytes: int,
    ) -> None:
        experts, ranks = plan.experts, plan.stage_ranks()
        assert experts is not None
        self.held, self.own, self.stage = held, held[0].state, place.stage
        self.layout, self.counts = experts.layout, experts.is_first(place.slot_ref)
        self.team_slot, *mirrored = experts.held[place.slot_ref]
        owners = {copies[0]: ranks[ref] for ref, copies in experts.held.items()}
        self._sync = GradientSync(
            plan_sync(experts.layout),
            experts.layout,
            self.team_slot,
            owners,
            self.own.shards,
            SyncGroups(groups.stage, groups.expert_home),
            contributes_replicated=False,
            bucket_bytes=bucket_bytes,
        )
        self._mirrors = [
            ranks[ref] for ref, each in experts.held.items() if self.team_slot in each[1:]
        ]
        self._owners = [owners[owner] for owner in mirrored]
        self._gradients = [_gradients_of(each.state) for each in held if self.own.shards.total]
        self._stage = groups.stage
        self._given: MarkedExchange | None = None

    def sum_gradients(self) -> None:
        """Give all copies the sums over all teams. Raises RuntimeError when a peer is lost.

        Between two calls all ranks must have finished the first one, as a commit vote shows.
        """
        if not self.own.shards.total:
            return
        if self._given is not None:
            self._given.send()
        self._sync.begin(self.own.gradients, passes=0)
        self._sync.finish()
        own, *mirrored = self._gradients
        sends = []
        if self._mirrors:
            packed = own.packed()
            sends = [Message(rank, packed) for rank in self._mirrors]
        receives = [
            Message(rank, each.packed()) for rank, each in zip(self._owners, mirrored, strict=True)
        ]
        self._given = MarkedExchange(self._stage, sends, receives, MIRROR_TAG)
        self._given.receive()
        for each, message in zip(mirrored, receives, strict=True):
            each.store(message.tensor)

    def abandon(self) -> None:
        """Forget what is under way."""
        self._sync.abandon()
        self._given = None


def _gradients_of(state: ShardState) -> Bundle:
    """The gradients as one message without padding. Where there is none, nothing is copied."""
    return Bundle([state.shards.tensor(state.gradients, p) for p in state.shards.placements])


@dataclass(frozen=True, slots=True)
class ExpertSwitch:
    """Takes the copies of a worker from plan to plan, as `trainer.step.layout_switch` does with the
    rest of its state. `specs` gives the tensors of experts in a stage; `dtype` is the model's.

    What exchanges state takes part in an exchange of all ranks of the meeting group, and raises
    RuntimeError when a peer is lost; what a worker has stays valid.
    """

    groups: ProcessGroups
    limits: TransferLimits
    specs: Callable[[int], Sequence[TensorSpec]]
    dtype: torch.dtype
    device: torch.device

    def fresh(self, plan: Plan, place: Coordinate) -> tuple[ShardState, ...]:
        """The copies of a place, all zeros."""
        count = len(plan.experts.held[place.slot_ref]) if plan.experts else 0
        return tuple(self._state(plan, place, copy) for copy in range(count))

    def hand_out(self, plan: Plan, place: Coordinate, states: Sequence[ShardState]) -> None:
        """Fill these copies with what the first team has read from a checkpoint."""
        flats = [each.flat for each in states]
        self._exchange(expert_moves(plan, place.stage), flats, flats)

    def donate(self, plan: Plan, had: TeamExperts | None) -> None:
        """Send what others need of all that this worker `had`."""
        if had is not None:
            flats = [each.state.flat for each in had.held]
            self._exchange(expert_moves(plan, had.stage), flats, ())

    def receive(self, plan: Plan, place: Coordinate, had: TeamExperts | None) -> NextCopies:
        """Receive what the copies of `place` lack, and send what others need."""
        if (experts := plan.experts) is None:
            return ()
        # All workers take the stages in one order, so that they cannot deadlock.
        if had is not None and had.stage < place.stage:
            self.donate(plan, had)
        before = [each.state for each in had.held] if had and had.stage == place.stage else []
        moves, rank = expert_moves(plan, place.stage), self.groups.meeting.rank()
        copies: list[ShardState | LayoutChange] = []
        for copy, team_slot in enumerate(experts.held[place.slot_ref]):
            old = before[copy] if copy < len(before) else None
            atoms = old.layout.shards.owned(experts.axis, old.slot) if old else ()
            if old is not None and atoms == experts.atoms(team_slot):
                copies.append(old)
                continue
            owners = experts.layout.replica(team_slot.replica).shards
            shards = LocalShards(self.specs(place.stage), owners, team_slot.slot)
            kept = tuple((experts.axis, run) for run in common(atoms, experts.atoms(team_slot)))
            gained = tuple((m.axis, m.atoms) for m in moves if m.target == (rank, copy))
            places = GainedAtoms(shards, gained) if kept else shards
            dtype = state_dtype(self.dtype)
            buffers = [places.new_buffer(dtype, self.device) for _ in range(PERSISTENT)]
            copies.append(LayoutChange(shards, (places, buffers), gained, kept))
        targets = [e.received if isinstance(e, LayoutChange) else e.flat for e in copies]
        self._exchange(moves, [each.flat for each in before], targets)
        if had is not None and had.stage > place.stage:
            self.donate(plan, had)
        return tuple(copies)

    def promote(
        self,
        plan: Plan,
        place: Coordinate,
        copies: NextCopies,
        had: Sequence[HeldPart],
        settings: AdamSettings,
    ) -> tuple[HeldPart, ...]:
        """What was received, in the memory of what this worker `had`."""
        held = []
        for copy, each in enumerate(copies):
            old = had[copy] if copy < len(had) else None
            if isinstance(each, LayoutChange):
                if old is not None:
                    old.state.free_volatile()
                persistent = each.complete(old.state.flat if old else None)
                each = self._state(plan, place, copy, persistent)
            held.append(old if old and old.state is each else HeldPart(None, each, each, settings))
        return tuple(held)

    def _state(
        self,
        plan: Plan,
        place: Coordinate,
        copy: int,
        persistent: Sequence[torch.Tensor] | None = None,
    ) -> ShardState:
        assert plan.experts is not None
        team, slot = plan.experts.held[place.slot_ref][copy]
        # Nothing computes with a mirror.
        dtype = state_dtype(self.dtype) if copy else self.dtype
        layout = plan.experts.layout.replica(team)
        specs = self.specs(place.stage)
        return ShardState(specs, layout, slot, dtype, self.device, persistent=persistent)

    def _exchange(
        self,
        moves: Sequence[Move],
        sources: Sequence[FlatState],
        targets: Sequence[FlatState],
    ) -> None:
        """Run the moves from one copy of all workers to one copy of all, and then the next."""
        meeting = self.groups.meeting
        me = meeting.rank()
        mine = [move for move in moves if me in (move.source.replica, move.target.replica)]
        ranks = {end: end.replica for move in mine for end in (move.source, move.target)}
        for old, new in sorted({(move.source.slot, move.target.slot) for move in mine}):
            some = ReshardPlan(
                tuple(m for m in mine if (m.source.slot, m.target.slot) == (old, new))
            )
            source = sources[old] if old < len(sources) else None
            target = targets[new] if new < len(targets) else sources[old]
            slot, sender = SlotRef(me, new), SlotRef(me, old)
            reshard(some, slot, ranks | {slot: me}, meeting, source, target, self.limits, sender)
