"""Tokens to the slots of a team that have atoms of their experts, and the answers back.

A slot tells each other one how many rows it has for each of its experts, and then sends them. What
comes back for a row is the sum over that slot's blocks of the expert, so any slot may own any
atoms. Gates stay with the sender. There is no capacity, and nothing is padded or dropped.

megatron-core's dispatcher sends a token to one owner of an expert, and by gloo's own all-to-all
(`ntp.comm.all_to_all`), so it is not used.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import chain

import torch
from torch import Tensor

from everstep.ntp.comm.all_to_all import AllToAll
from everstep.ntp.comm.partial_sums import PartialSums
from everstep.ntp.comm.stable_group import StableGroup
from everstep.ntp.layout.ranges import Range, runs_of

ROWS_TAG = 12


def experts_of(owned: Sequence[Range], blocks: int) -> list[int]:
    """The experts of which a slot owns atoms, in storage order, each once."""
    return list(dict.fromkeys(expert for expert, _ in runs_of(owned, blocks)))


class Dispatch:
    """The exchange of one slot; `experts` are those of each rank of `ep_group`, by `experts_of`."""

    def __init__(
        self,
        experts: Sequence[Sequence[int]],
        ep_group: StableGroup,
        device: torch.device,
        sums: PartialSums | None = None,
    ) -> None:
        self.partners = AllToAll(ep_group, range(len(experts)), ROWS_TAG, sums)
        self._lengths = list(map(len, experts))
        self._all = list(chain.from_iterable(experts))
        self._on_device = torch.tensor(self._all, device=device)
        self._own = self._lengths[ep_group.rank()]

    def plan(self, chosen: Tensor, experts: int) -> tuple[Tensor, list[int], Tensor]:
        """Tell all what is to come, for the `chosen` ones ``[n]`` of so many `experts`.

        Returns which of them travel, by rank and expert; the lengths of these runs; and, on the
        host, the rows that come from each rank for each expert here, ``[ranks, own experts]``.
        """
        load, ranks = chosen.bincount(minlength=experts), len(self._lengths)
        heard = self.partners.start(load[self._on_device], self._lengths, [self._own] * ranks)()
        # The one place where a layer waits for the device.
        load, heard = self.partners.group.read(torch.cat([load, heard])).tensor_split([experts])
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
        """Start to send `rows` as planned. Returns what does the rest, and gives their answers.

        `compute` takes the rows for this slot's experts, in runs of these lengths.
        """
        sent = [int(each.sum()) for each in torch.tensor(runs).split(self._lengths)]
        got = heard.sum(dim=1).tolist()
        arrived = self.partners.start(rows, sent, got)

        def answers() -> Tensor:
            experts = torch.arange(self._own).repeat(len(heard)).repeat_interleave(heard.flatten())
            order = experts.argsort(stable=True)
            order, back = (each.to(rows.device) for each in (order, order.argsort()))
            computed = compute(arrived().index_select(0, order), heard.sum(dim=0).tolist())
            return self.partners.start(computed.index_select(0, back), got, sent)()

        return answers
