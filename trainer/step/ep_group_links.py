"""What the model of a slot exchanges with its team, under one plan."""

from __future__ import annotations

from typing import Any

import torch

from everstep.elastic.protocol.plan import Plan
from everstep.ntp.comm.process_groups import ProcessGroups
from everstep.ntp.layout.atoms import KV_GROUP
from everstep.ntp.layout.geometry import ShardMap, SlotRef
from everstep.ntp.layout.groups import Coordinate
from everstep.ntp.model.context_parallel import ContextParallel, CpRank
from everstep.ntp.model.dispatch import Dispatch, experts_of
from everstep.ntp.model.slot import Slot
from everstep.ntp.model.split_kv_groups import SplitKvGroups
from everstep.trainer.config.run import RunConfig


def link_to_ep_group(
    slot: Slot,
    plan: Plan,
    place: Coordinate,
    groups: ProcessGroups,
    config: RunConfig,
    model: Any,
    device: torch.device,
) -> None:
    """Give the `slot` at `place` its context and dispatch. `model` is the whole model's
    configuration."""
    ep_groups, ep_group, sums = plan.ep_groups, groups.ep_group, groups.tensor.sums
    if ep_groups is None or ep_group is None:
        return
    mates = plan.by_ep_group[plan.ep_group_of(place.replica)]
    slots = [SlotRef(each.replica, number) for each in mates for number in each.active]
    if (experts := plan.experts) is not None:
        owned = (experts.atoms(experts.held[each][0]) for each in slots)
        slot.dispatch = Dispatch(
            [experts_of(e, slot.blocks) for e in owned], ep_group, device, sums
        )
    if ep_groups.context > 1:
        group = [
            e for e in mates if e.replica // ep_groups.context == place.replica // ep_groups.context
        ]
        cut = ep_groups.positions(group, config.train.seq_length)
        cp_ranks = {
            slots.index(SlotRef(each.replica, number)): CpRank(
                each.replica, positions, _kv_groups(model, each.shards, number)
            )
            for each, positions in zip(group, cut, strict=True)
            for number in each.active
        }
        multiple = groups.tensor.size() if config.parallel.sequence_parallel else 1
        slot.context = ContextParallel(cp_ranks, ep_group, multiple, device, sums)


def _kv_groups(model: Any, shards: ShardMap, number: int) -> list[int]:
    """The KV group of each head of keys and values that a slot computes with."""
    slot = Slot.of(shards, number, None)
    if not slot.all_heads:
        return [group for run in slot.owned[KV_GROUP] for group in range(run.start, run.stop)]
    cut = SplitKvGroups.of(model, slot)
    return [group for group, run in cut.runs for _ in range(len(run) // cut.together)]
