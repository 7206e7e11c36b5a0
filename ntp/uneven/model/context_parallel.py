"""Context parallelism (CP) in which each replica may compute any positions of a sequence.

Only attention looks at other positions, so only attention communicates. For each of its KV groups,
a TP slot receives the keys and values from the slot that owns the same group in each other replica.
The replicas may therefore have different TP degrees. The backward pass returns the gradients along
the same routes. Keys and values are small compared with queries, so they are gathered at once, as
in Llama 3 (section 3.3.2), instead of being passed around a ring.

The model is called with whole sequences, and returns the losses of all positions in each replica.
Only the losses of the replica's own positions have a gradient. A loss function therefore need not
know about the split.

With sequence parallelism, a replica's positions are padded to a multiple of its TP degree. Padding
is never used as a key, and has no loss.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import accumulate
from typing import Any, NamedTuple

import torch
import torch.nn.functional as functional
from torch import Tensor

from everstep.ntp.layout.ranges import Range
from everstep.ntp.uneven.comm import tags
from everstep.ntp.uneven.comm.all_to_all import AllToAll
from everstep.ntp.uneven.comm.partial_sums import PartialSums
from everstep.ntp.uneven.comm.stable_group import StableGroup
from everstep.ntp.uneven.model.rows import take_rows


class CpRank(NamedTuple):
    """One rank of a context-parallel group.

    `positions` are the sequence positions that the rank's `replica` computes. `groups` has the
    global number of each of the rank's KV heads, in their local order.
    """

    replica: int
    positions: tuple[Range, ...]
    groups: Sequence[int]


class ContextParallel:
    """One rank's communication with its context-parallel (CP) group.

    The CP group communicates through the expert-parallel group `ep_group`, and `cp_ranks` lists its
    members by their rank in that group. Of a sequence's `whole_length` positions, this rank
    computes the ranges in `runs`, which have `length` positions in total. `padded` is `length`
    rounded up to a multiple of `multiple`.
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
        me, cuts = (
            cp_ranks[rank],
            {member.replica: member.positions for member in cp_ranks.values()},
        )
        indexes = {replica: _indexes(runs) for replica, runs in cuts.items()}
        self.runs, self.length = me.positions, len(indexes[me.replica])
        self.whole_length = sum(map(len, indexes.values()))
        self.padded = -(-self.length // multiple) * multiple
        last = indexes[me.replica][-1:].expand(self.padded - self.length)
        self.positions = torch.cat([indexes[me.replica], last]).to(device)
        got = _wanted(cp_ranks, rank)
        given = {peer: _wanted(cp_ranks, peer).get(rank, []) for peer in cp_ranks}
        peers = sorted(peer for peer in cp_ranks if got.get(peer) or given[peer])
        self.all_to_all = AllToAll(ep_group, peers, tags.CONTEXT_PARALLEL, sums)
        self._heads = len(me.groups)
        self._given = torch.tensor([there for p in peers for _, there in given[p]], device=device)
        # If KV groups are split, several heads of a slot have the same keys.
        is_single = all(
            len(set(member.groups)) == len(member.groups) for member in cp_ranks.values()
        )
        self._runs = [len(given[p]) for p in peers] if is_single else [1] * len(self._given)
        self._sent = [len(given[peer]) * self.length for peer in peers]
        self._got = [
            len(got.get(peer, ())) * len(indexes[cp_ranks[peer].replica]) for peer in peers
        ]
        # Rows arrive sorted by peer, head and position, and are needed by head and position.
        arriving = [
            here * self.whole_length + indexes[cp_ranks[peer].replica]
            for peer in peers
            for here, _ in got.get(peer, ())
        ]
        self._order = torch.cat(arriving).argsort().to(device)
        self._one_of_each = list(
            {cp_ranks[peer].replica: n for n, peer in enumerate(peers)}.values()
        )

    def own(self, whole: Tensor) -> Tensor:
        """Select this CP rank's sequence positions, padded, from a ``[batch, sequence]`` tensor."""
        return whole.index_select(1, self.positions)

    def whole(self, own: Tensor) -> Tensor:
        """Gather a ``[batch, own positions, ...]`` tensor to the whole sequence."""
        empty = own.new_zeros(len(own), self.whole_length, *own.shape[2:])
        at, own = self.positions[: self.length], own[:, : self.length]
        return self.sum(empty.index_copy(1, at, own)).index_copy(1, at, own)

    def sum(self, values: Tensor) -> Tensor:
        """Sum `values` over the context-parallel group, without a gradient.

        All TP ranks of a replica must pass the same values, and each replica counts once.
        """
        ones = [1] * len(self.all_to_all.peers)
        arrived = self.all_to_all.start(
            values.detach().expand(len(ones), *values.shape), ones, ones
        )
        return arrived()[self._one_of_each].sum(dim=0)

    def attend(self, core: Any, query: Tensor, key: Tensor, value: Tensor) -> Tensor:
        """Gather the CP group's keys and values, and compute attention for this rank's queries.

        The inputs are ``[local positions, batch, heads, channels]``. `core` computes causal
        attention with the last query aligned to the last key.
        """
        parts = [tensor[: self.length].unflatten(2, (self._heads, -1)) for tensor in (key, value)]
        # [heads, positions, batch, 1 or more, channels of both]
        both = torch.cat(parts, dim=-1).permute(2, 0, 1, 3, 4)
        rows = take_rows(both, self._given, self._runs).flatten(0, 1)
        rows = self.all_to_all.start(rows, self._sent, self._got)().index_select(0, self._order)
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
    """Return, for each CP peer, the KV heads that `rank` receives from that peer.

    Each head is a pair of its index on `rank` and its index on the peer.
    """
    me = cp_ranks[rank]
    owners = {
        (member.replica, group): (peer, head)
        for peer, member in cp_ranks.items()
        for head, group in enumerate(member.groups)
    }
    wanted = {rank: [(head, head) for head in range(len(me.groups))]}
    for replica in sorted({member.replica for member in cp_ranks.values()} - {me.replica}):
        for head, group in enumerate(me.groups):
            peer, there = owners[replica, group]
            wanted.setdefault(peer, []).append((head, there))
    return wanted
