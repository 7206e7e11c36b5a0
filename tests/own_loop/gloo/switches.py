"""Runs the worker's resharding on moves that no controller planned, and counts its messages."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from types import SimpleNamespace
from typing import Any

import torch

from everstep.ntp.layout.atoms import TensorSpec
from everstep.ntp.layout.geometry import ParallelLayout, SlotRef
from everstep.ntp.layout.reshard_plan import ReshardPlan
from everstep.ntp.uneven.comm import tags
from everstep.ntp.uneven.reshard.chunks import TransferLimits
from everstep.trainer.own_loop.step.resharding import Resharding, StageStates
from everstep.trainer.own_loop.step.shard_state import ShardState

CPU = torch.device("cpu")


class CountingGroup:
    """A process group wrapper that counts `messages` per rank and bytes `received`, without
    acks."""

    def __init__(self, group: Any) -> None:
        self._group, self.messages, self.received = group, Counter[int](), 0

    def __getattr__(self, name: str) -> Any:
        return getattr(self._group, name)

    def send(self, tensors: list[torch.Tensor], peer: int, tag: int) -> Any:
        """Count the message, and send it."""
        if tag < tags.ACKED_SENTINEL_OFFSET:
            self.messages[peer] += 1
        return self._group.send(tensors, peer, tag)

    def recv(self, tensors: list[torch.Tensor], peer: int, tag: int) -> Any:
        """Count the bytes, and receive them."""
        self.received += tensors[0].nbytes * (tag < tags.ACKED_SENTINEL_OFFSET)
        return self._group.recv(tensors, peer, tag)


class Exchange:
    """An exchange in which `slot` receives the float32 state that `held` lacks for layout
    `target`."""

    def __init__(
        self,
        moves: ReshardPlan,
        target: ParallelLayout,
        slot: SlotRef,
        ranks: Mapping[SlotRef, int],
        group: Any,
        specs: Sequence[TensorSpec],
        held: ShardState | None,
        limits: TransferLimits,
    ) -> None:
        self.group = CountingGroup(group)
        groups: Any = SimpleNamespace(reshard_group=self.group)
        plan: Any = SimpleNamespace(
            moves_of=lambda _: moves,
            reshard_ranks=lambda _: ranks,
            layout=target,
            recuts=False,
            experts=None,
        )
        layout = target.replica(slot.replica)
        self._state = ShardState(specs, layout, slot.slot, torch.float32, CPU, persistent=())
        had, wanted = StageStates(0, [held]) if held else None, StageStates(0, [self._state])
        self._changes = Resharding(groups, limits, torch.float32, CPU).exchange(plan, had, wanted)

    def complete(self) -> ShardState:
        """Return the new state. This consumes the old state if the two differ."""
        for change in self._changes:
            change.complete()
        return self._state
