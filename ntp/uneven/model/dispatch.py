"""Dispatches tokens to the EP ranks that own their experts or parts of them, and gets results.

A TP slot tells every other slot how many rows it has for each of that slot's experts, and then
sends the rows. The result for a row is the sum over the receiver's blocks of the expert, so any
slot may own any sharding units (atoms). The gates stay with the sender. There is no expert
capacity, so nothing is padded or dropped.

megatron-core's dispatcher is not used, because it sends a token to only one owner of an expert, and
uses gloo's own all-to-all (see `ntp.uneven.comm.all_to_all`).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import chain

import torch
from torch import Tensor

from everstep.ntp.layout.ranges import Range, runs_of
from everstep.ntp.uneven.comm import tags
from everstep.ntp.uneven.comm.all_to_all import AllToAll
from everstep.ntp.uneven.comm.partial_sums import PartialSums
from everstep.ntp.uneven.comm.stable_group import StableGroup


def experts_of(owned: Sequence[Range], blocks: int) -> list[int]:
    """Return the distinct experts that a rank owns in whole or in part, in storage order."""
    return list(dict.fromkeys(expert for expert, _ in runs_of(owned, blocks)))


class Dispatch:
    """One rank's MoE token dispatcher. `experts` lists the experts of each rank of `ep_group`."""

    def __init__(
        self,
        experts: Sequence[Sequence[int]],
        ep_group: StableGroup,
        device: torch.device,
        sums: PartialSums | None = None,
    ) -> None:
        self.all_to_all = AllToAll(ep_group, range(len(experts)), tags.EXPERT_DISPATCH, sums)
        self._lengths = list(map(len, experts))
        self._all = list(chain.from_iterable(experts))
        self._on_device = torch.tensor(self._all, device=device)
        self._own = self._lengths[ep_group.rank()]

    def plan(self, chosen: Tensor, experts: int) -> tuple[Tensor, list[int], Tensor]:
        """Tell each EP rank how many tokens it will receive for each of its experts.

        `chosen` ``[n]`` has the expert of each routed token, and `experts` is the number of
        experts. Returns:

        - The indexes into `chosen` to send, sorted by rank and expert.
        - The number of these indexes for each rank and expert.
        - A CPU tensor ``[ranks, local experts]`` with the numbers of incoming tokens.
        """
        load, ranks = chosen.bincount(minlength=experts), len(self._lengths)
        heard = self.all_to_all.start(load[self._on_device], self._lengths, [self._own] * ranks)()
        # This is the only point at which a layer synchronizes with the GPU.
        load, heard = self.all_to_all.group.read(torch.cat([load, heard])).tensor_split([experts])
        by_expert = chosen.argsort(stable=True).split(load.tolist())
        runs = [by_expert[expert] for expert in self._all]
        return torch.cat(runs), list(map(len, runs)), heard.view(ranks, -1)

    def send(
        self,
        rows: Tensor,
        runs: list[int],
        heard: Tensor,
        compute: Callable[[Tensor, list[int]], Tensor],
    ) -> Callable[[], Tensor]:
        """Start sending token `rows` to their experts. Return a function that awaits the outputs.

        `compute` receives the rows for this TP rank's experts, and the number of rows of each
        expert.
        """
        sent = [int(lengths.sum()) for lengths in torch.tensor(runs).split(self._lengths)]
        got = heard.sum(dim=1).tolist()
        arrived = self.all_to_all.start(rows, sent, got)

        def answers() -> Tensor:
            experts = torch.arange(self._own).repeat(len(heard)).repeat_interleave(heard.flatten())
            order = experts.argsort(stable=True)
            order, back = (indexes.to(rows.device) for indexes in (order, order.argsort()))
            computed = compute(arrived().index_select(0, order), heard.sum(dim=0).tolist())
            return self.all_to_all.start(computed.index_select(0, back), got, sent)()

        return answers
