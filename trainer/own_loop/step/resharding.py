"""Reshards a worker's weights and optimizer state when the job's parallel layout changes.

A worker has one `ShardState` for its dense tensors, and one for each set of experts that it owns or
backs up. The controller's plan lists the transfers of dense state. If the old or the new layout
uses the distributed optimizer, `trainer.own_loop.planning.shard_moves` computes them instead.
`trainer.own_loop.planning.expert_moves` computes the transfers of experts.

All transfers are converted to slices of the unsharded tensors, and run in one exchange per pipeline
stage. Sending does not modify the old state, which stays valid until the caller drops it.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cache
from typing import NamedTuple

import torch

from everstep.elastic.protocol.frozen_plan import OwnLoopPlan
from everstep.ntp.uneven.comm.process_groups import ProcessGroups
from everstep.ntp.uneven.layout.buckets import (
    Boxes,
    atom_boxes,
    common_boxes,
    part_boxes,
    plan_buckets,
)
from everstep.ntp.uneven.reshard.chunks import TransferLimits
from everstep.ntp.uneven.reshard.layout_change import LayoutChange
from everstep.ntp.uneven.reshard.run import BoxMove, reshard
from everstep.trainer.own_loop.planning.expert_moves import expert_moves
from everstep.trainer.own_loop.planning.shard_moves import shard_moves
from everstep.trainer.own_loop.step.shard_state import ShardState


class StageStates(NamedTuple):
    """The weights and optimizer `states` that a worker holds or will hold in a pipeline `stage`."""

    stage: int
    states: Sequence[ShardState]


@dataclass(frozen=True, slots=True)
class Resharding:
    """The resharding of one worker's weights and optimizer state, within the transfer `limits`.

    The state has the type `dtype`.
    """

    groups: ProcessGroups
    limits: TransferLimits
    dtype: torch.dtype
    device: torch.device

    def exchange(
        self, plan: OwnLoopPlan, had: StageStates | None, wanted: StageStates | None
    ) -> list[LayoutChange]:
        """Exchange weights and optimizer state with other ranks to reach the layout of `plan`.

        This worker sends from its old states, `had`, and receives what is missing from its new
        states, `wanted`. A new state without buffers reuses the old buffers if its shard is
        unchanged, and gets new ones if it receives everything. If it keeps only part of its old
        data, one of the returned LayoutChange objects builds its buffers later.

        Raises RuntimeError if a peer is lost, and the received state is then undefined.
        """
        reshard_group, changes = self.groups.reshard_group, list[LayoutChange]()
        me = reshard_group.rank()
        # All workers take the stages in one order, so that they cannot deadlock.
        for stage in sorted({side.stage for side in (had, wanted) if side}):
            old, new = (e.states if e and e.stage == stage else () for e in (had, wanted))
            moves, targets = list(_moves(plan, stage, me, old or new)), {}
            for number, state in enumerate(new):
                gained = [move.boxes for move in moves if move.target == (me, number)]
                if change := self._prepare(state, old[number : number + 1], gained):
                    changes.append(change)
                if gained:
                    targets[number] = change.gained if change else state.blocks
            sent = {number for (rank, number), _, _ in moves if rank == me}
            sources = {number: old[number].blocks for number in sent}
            reshard(moves, sources, targets, reshard_group, self.device, self.limits)
        return changes

    def _prepare(
        self, state: ShardState, before: Sequence[ShardState], gained: Sequence[Boxes]
    ) -> LayoutChange | None:
        """Provide the buffers for `state`, this rank's weights and Adam moments in the new layout.

        `before` has the corresponding old state, if there is one, and its buffers are reused if the
        shard is unchanged. If the new shard keeps only some of the old elements, this returns a
        LayoutChange that builds the buffers later.
        """
        if state.persistent:
            return None
        size = sum(
            box.size for boxes in gained for of_tensor in boxes.values() for box in of_tensor
        )
        if before and not gained and state.shards.is_like(before[0].shards):
            state.persistent += before[0].persistent
        elif size == state.shards.elements:
            state.persistent += (e.new_buffer(self.dtype, self.device) for e in state.shards.kinds)
        else:
            return LayoutChange(before[0].flat, state.flat, gained)
        return None


def _moves(
    plan: OwnLoopPlan, stage: int, me: int, states: Sequence[ShardState]
) -> Iterator[BoxMove]:
    """Yield the resharding transfers that the rank `me` sends or receives in a pipeline stage.

    `states` are the weights and optimizer state that this rank holds or will hold in that stage.
    """
    dense = states[0]
    if planned := plan.moves_of(stage).moves:
        ranks = plan.reshard_ranks(stage)
        for move in planned:
            if me in (ranks[move.source], ranks[move.target]):
                boxes = atom_boxes(dense.specs, {move.axis: [move.atoms] if move.atoms else []})
                yield BoxMove((ranks[move.source], 0), (ranks[move.target], 0), boxes)
    buckets = plan_buckets(dense.specs, plan.layout.tp_base, dense.bucket_elements)
    boxes_of = cache(lambda holder: part_boxes(buckets, holder.shards, holder.slot, holder.part))
    for old, new, atoms in shard_moves(plan, stage, me):
        boxes = common_boxes(atom_boxes(dense.specs, atoms), boxes_of(old))
        yield BoxMove((old.rank, 0), (new.rank, 0), common_boxes(boxes, boxes_of(new)))
    for move in expert_moves(plan, stage):
        (sender, old_copy), (receiver, new_copy) = move.source, move.target
        if me in (sender, receiver) and move.atoms:
            boxes = atom_boxes(states[1].specs, {move.axis: [move.atoms]})
            yield BoxMove((sender, 1 + old_copy), (receiver, 1 + new_copy), boxes)
