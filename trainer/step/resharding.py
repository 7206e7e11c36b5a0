"""The moves of one worker's state from one layout to the next.

Theory of operation. A plan has the moves of each pipeline stage, and `ntp.reshard.run` carries out
those of one stage among the ranks of the meeting group, which has all senders and receivers.
A worker that stays in its stage takes part once; one that stays in its slot receives only what it
gains (see `ntp.reshard.layout_change`). One that changes its stage takes part twice: it sends what
it held in the old stage, and receives what it holds in the new one. State that is sent is only
read, so it stays valid until the caller drops it.

Where the optimizer's state is held in parts, each is exchanged by itself, and all workers take the
parts in one order.

Where a plan goes back to a checkpoint, nobody holds anything before. Whoever has read its own state
sends, and all others receive.
"""

from __future__ import annotations

from dataclasses import dataclass

import torch

from everstep.elastic.protocol.plan import Plan
from everstep.ntp.comm.process_groups import ProcessGroups
from everstep.ntp.layout.geometry import SlotRef
from everstep.ntp.layout.groups import Coordinate
from everstep.ntp.layout.parts import Part
from everstep.ntp.model.local_shards import LocalShards
from everstep.ntp.reshard.chunks import TransferLimits
from everstep.ntp.reshard.layout_change import LayoutChange, change_in_place
from everstep.ntp.reshard.run import FlatState, reshard
from everstep.trainer.step.shard_state import PERSISTENT, ShardState


@dataclass(frozen=True, slots=True)
class Resharding:
    """Exchanges the state of one worker as plans require, within `limits`.

    `dtype` is that of its state.

    Every method takes part in an exchange of all ranks of the meeting group, and raises
    RuntimeError when a peer is lost; what was to be received is then undefined.
    """

    groups: ProcessGroups
    limits: TransferLimits
    dtype: torch.dtype
    device: torch.device

    def send(self, plan: Plan, place: Coordinate, state: ShardState) -> None:
        """Send what others need of `state`, which is held at `place`; receive nothing of it."""
        self._exchange(plan, place, state.shards.part, state.flat, state.flat)

    def hand_out(self, plan: Plan, place: Coordinate, state: ShardState) -> None:
        """Send what others need of `state`, if this worker has read it from a checkpoint; else fill
        it with what those send that have."""
        source = state.flat if plan.reads(place) else None
        self._exchange(plan, place, state.shards.part, source, state.flat)

    def receive(
        self,
        plan: Plan,
        place: Coordinate,
        shards: LocalShards,
        held: tuple[Coordinate, ShardState] | None,
    ) -> LayoutChange:
        """Receive the state of `place`, which `shards` describes, beside what is `held`, and send
        what others need of that.

        `held` is a place and its state in the plan's source layout; None in a fresh process.
        """
        assert plan.source_layout is not None, "somebody holds state"
        if held is not None and held[0] == place:
            state = held[1]
            change = change_in_place(
                plan.moves_of(shards.part, place.stage),
                plan.source_layout,
                plan.layout,
                place.slot_ref,
                shards,
                state.persistent,
            )
            self._exchange(plan, place, shards.part, state.flat, change.received)
            return change
        buffers = [shards.new_buffer(self.dtype, self.device) for _ in range(PERSISTENT)]
        target = shards, buffers
        if held is None:
            self._exchange(plan, place, shards.part, None, target)
        elif held[0].stage == place.stage:
            old = held[0].slot_ref
            self._exchange(plan, place, shards.part, held[1].flat, target, sends_as=old)
        else:
            # All workers take the stages in one order, so that they cannot deadlock.
            for stage in sorted((held[0].stage, place.stage)):
                if stage == place.stage:
                    self._exchange(plan, place, shards.part, None, target)
                else:
                    self.send(plan, *held)
        return LayoutChange(shards, target)

    def _exchange(
        self,
        plan: Plan,
        place: Coordinate,
        part: Part | None,
        source: FlatState | None,
        target: FlatState,
        sends_as: SlotRef | None = None,
    ) -> None:
        """Run the moves of the stage of `place`."""
        moves = plan.moves_of(part, place.stage)
        if not moves.moves:
            return
        ranks = plan.meeting_ranks(place.stage)
        meeting = self.groups.meeting
        reshard(moves, place.slot_ref, ranks, meeting, source, target, self.limits, sends_as)
