"""Sequences that the replicas of a context group share, each computing any of their positions.

Only attention looks beyond a position. There a slot gets the keys and values of all positions, for
each of its KV groups from the slot that owns the same group in each other replica: so degrees may
differ. Backward returns their gradients the same way. Keys and values are few beside queries, so
they are gathered at once, as in Llama 3 (section 3.3.2), and do not travel round a ring.

The model is called with whole sequences, and gives whole losses, the same in each replica; only
those of its own positions have a gradient. So a loss function need not know of the cut.

With sequence parallelism a replica's positions are padded to a multiple of its degree. Padding is
no key, and has no loss.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import accumulate
from typing import Any, NamedTuple

import torch
import torch.nn.functional as functional
from torch import Tensor

from everstep.ntp.comm.all_to_all import AllToAll
from everstep.ntp.comm.partial_sums import PartialSums
from everstep.ntp.comm.stable_group import StableGroup
from everstep.ntp.layout.ranges import Range
from everstep.ntp.model.rows import take_rows

KEYS_TAG = 11


class CpRank(NamedTuple):
    """A slot of a context group: its `replica`, the `positions` of that, and the KV group of each
    of its heads of keys and values, in storage order."""

    replica: int
    positions: tuple[Range, ...]
    groups: Sequence[int]


class ContextParallel:
    """What one slot does with the others of its context group: `cp_ranks`, by their ranks in
    `ep_group`.

    It has `length` of the `whole_length` positions, in `runs`, and `padded` with the padding up to
    a `multiple`.
    """

    def __init__(
        self,
        cp_ranks: Mapping[int, CpRank],
        ep_group: StableGroup,
        multiple: int,
        device: torch.device,
        sums: PartialSums | None = None,
    ) -> None:
        rank = ep_group.rank()
        me, cuts = cp_ranks[rank], {each.replica: each.positions for each in cp_ranks.values()}
        places = {replica: _indexes(runs) for replica, runs in cuts.items()}
        self.runs, self.length = me.positions, len(places[me.replica])
        self.whole_length = sum(map(len, places.values()))
        self.padded = -(-self.length // multiple) * multiple
        last = places[me.replica][-1:].expand(self.padded - self.length)
        self.positions = torch.cat([places[me.replica], last]).to(device)
        got = _wanted(cp_ranks, rank)
        given = {peer: _wanted(cp_ranks, peer).get(rank, []) for peer in cp_ranks}
        peers = sorted(peer for peer in cp_ranks if got.get(peer) or given[peer])
        self.partners = AllToAll(ep_group, peers, KEYS_TAG, sums)
        self._heads = len(me.groups)
        self._given = torch.tensor([there for p in peers for _, there in given[p]], device=device)
        # Several heads of a slot have the same keys where KV groups are cut.
        is_single = all(len(set(each.groups)) == len(each.groups) for each in cp_ranks.values())
        self._runs = [len(given[p]) for p in peers] if is_single else [1] * len(self._given)
        self._sent = [len(given[peer]) * self.length for peer in peers]
        self._got = [len(got.get(peer, ())) * len(places[cp_ranks[peer].replica]) for peer in peers]
        # Rows arrive by peer, head and position, and are wanted by head and position.
        arriving = [
            here * self.whole_length + places[cp_ranks[peer].replica]
            for peer in peers
            for here, _ in got.get(peer, ())
        ]
        self._order = torch.cat(arriving).argsort().to(device)
        self._one_of_each = list(
            {cp_ranks[peer].replica: n for n, peer in enumerate(peers)}.values()
        )

    def own(self, whole: Tensor) -> Tensor:
        """From ``[batch, sequence]`` to this replica's positions, and padding."""
        return whole.index_select(1, self.positions)

    def whole(self, own: Tensor) -> Tensor:
        """From ``[batch, own positions, ...]`` to the whole sequence, with what others have."""
        empty = own.new_zeros(len(own), self.whole_length, *own.shape[2:])
        at, own = self.positions[: self.length], own[:, : self.length]
        return self.sum(empty.index_copy(1, at, own)).index_copy(1, at, own)

    def sum(self, values: Tensor) -> Tensor:
        """The sum, without a gradient, of what each replica gives; its slots all give the same."""
        ones = [1] * len(self.partners.peers)
        arrived = self.partners.start(values.detach().expand(len(ones), *values.shape), ones, ones)
        return arrived()[self._one_of_each].sum(dim=0)

    def attend(self, core: Any, query: Tensor, key: Tensor, value: Tensor) -> Tensor:
        """Attention over the whole sequence, of ``[own positions, batch, heads, channels]``.

        `core` computes it for queries whose last one has the position of the last key.
        """
        parts = [each[: self.length].unflatten(2, (self._heads, -1)) for each in (key, value)]
        # [heads, positions, batch, 1 or more, channels of both]
        both = torch.cat(parts, dim=-1).permute(2, 0, 1, 3, 4)
        rows = take_rows(both, self._given, self._runs).flatten(0, 1)
        rows = self.partners.start(rows, self._sent, self._got)().index_select(0, self._order)
        both = rows.unflatten(0, (self._heads, -1)).permute(1, 2, 0, 3, 4).flatten(2, 3)
        keys, values = both.split([key.shape[-1], value.shape[-1]], dim=-1)
        outputs = [
            core(query[end - len(run) : end], keys[: run.stop], values[: run.stop])
            for run, end in zip(self.runs, accumulate(map(len, self.runs)), strict=True)
        ]
        return functional.pad(torch.cat(outputs), (0, 0, 0, 0, 0, len(query) - self.length))


def _indexes(runs: Sequence[Range]) -> Tensor:
    return torch.cat([torch.arange(run.start, run.stop) for run in runs])


def _wanted(cp_ranks: Mapping[int, CpRank], rank: int) -> dict[int, list[tuple[int, int]]]:
    """From whom a slot gets keys and values: the number of each head here, and there."""
    me = cp_ranks[rank]
    owners = {
        (each.replica, group): (peer, head)
        for peer, each in cp_ranks.items()
        for head, group in enumerate(each.groups)
    }
    wanted = {rank: [(head, head) for head in range(len(me.groups))]}
    for replica in sorted({each.replica for each in cp_ranks.values()} - {me.replica}):
        for head, group in enumerate(me.groups):
            peer, there = owners[replica, group]
            wanted.setdefault(peer, []).append((head, there))
    return wanted
