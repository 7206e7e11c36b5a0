"""Connects a TP rank's model with its expert-parallel and context-parallel peers under one plan."""

from __future__ import annotations

from typing import Any

import torch

from everstep.elastic.protocol.frozen_plan import OwnLoopPlan
from everstep.ntp.layout.atoms import KV_GROUP
from everstep.ntp.layout.geometry import ShardMap, SlotRef
from everstep.ntp.layout.groups import Coordinate
from everstep.ntp.uneven.comm.process_groups import ProcessGroups
from everstep.ntp.uneven.model.context_parallel import ContextParallel, CpRank
from everstep.ntp.uneven.model.dispatch import Dispatch, experts_of
from everstep.ntp.uneven.model.slot import Slot
from everstep.ntp.uneven.model.split_kv_groups import SplitKvGroups
from everstep.trainer.config.run import RunConfig


def link_to_ep_group(
    slot: Slot,
    plan: OwnLoopPlan,
    place: Coordinate,
    groups: ProcessGroups,
    config: RunConfig,
    model: Any,
    device: torch.device,
) -> None:
    """Set up MoE token dispatch and context parallelism for one TP rank's model shard, `slot`.

    `place` is the rank's replica, pipeline stage and TP rank. `model` is the configuration of the
    whole model.
    """
    ep_groups, ep_group, sums = plan.ep_groups, groups.ep_group, groups.tensor.sums
    if ep_groups is None or ep_group is None:
        return
    replicas = plan.by_ep_group[plan.ep_group_of(place.replica)]
    slots = [SlotRef(layout.replica, number) for layout in replicas for number in layout.active]
    if (experts := plan.experts) is not None:
        owned = (experts.atoms(experts.held[ref][0]) for ref in slots)
        slot.dispatch = Dispatch(
            [experts_of(e, slot.blocks) for e in owned], ep_group, device, sums
        )
    if ep_groups.context > 1:
        group = [
            e
            for e in replicas
            if e.replica // ep_groups.context == place.replica // ep_groups.context
        ]
        split = ep_groups.positions(group, config.train.seq_length)
        cp_ranks = {
            slots.index(SlotRef(member.replica, number)): CpRank(
                member.replica, positions, _kv_groups(model, member.shards, number)
            )
            for member, positions in zip(group, split, strict=True)
            for number in member.active
        }
        multiple = groups.tensor.size() if config.parallel.sequence_parallel else 1
        slot.context = ContextParallel(cp_ranks, ep_group, multiple, device, sums)


def _kv_groups(model: Any, shards: ShardMap, number: int) -> list[int]:
    """Return the KV group of each key/value head that a TP rank computes with."""
    slot = Slot.of(shards, number, None)
    if not slot.all_heads:
        return [group for run in slot.owned[KV_GROUP] for group in range(run.start, run.stop)]
    split = SplitKvGroups.of(model, slot)
    return [group for group, run in split.runs for _ in range(len(run) // split.together)]
