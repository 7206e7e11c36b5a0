"""Shares loaded state among the ranks of a data-parallel group that all hold the whole of it.

That is the case without the distributed optimizer, and for frozen parameters. Each rank reads only
the part that it would save, so a snapshot leaves the agents once, however many replicas there are.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple

import msgspec
import torch
import torch.distributed as dist
from torch import Tensor

from everstep.trainer.features.snapshots.shards.checksums import checksums
from everstep.trainer.features.snapshots.shards.snapshot_layout import Form, Region, in_segments


class Part(NamedTuple):
    """The elements of a parameter that one rank reads, and the tensors saved for them."""

    parameter: str
    start: int
    stop: int
    forms: dict[str, Form]


def gather_parts(own: Sequence[Part], group: dist.ProcessGroup) -> dict[int, list[Part]]:
    """Return the parts of all ranks in `group`, by the global rank that reads them."""
    # `all_gather_object` would unpickle what comes from the network.
    encoded = msgspec.msgpack.encode(own)
    sizes = _all_gather(torch.tensor([len(encoded)]), group).flatten().tolist()
    padded = torch.frombuffer(bytearray(encoded.ljust(max(sizes))), dtype=torch.uint8)
    rows = _all_gather(padded, group).numpy()
    parts = msgspec.msgpack.Decoder(list[Part])
    return {
        dist.get_global_rank(group, rank): parts.decode(rows[rank, :size].tobytes())
        for rank, size in enumerate(sizes)
    }


def broadcast(regions: Iterable[Region], source: int, group: dist.ProcessGroup) -> None:
    """Give `regions` the values that they have on the rank `source`, 16 MiB at a time."""
    in_order = sorted(regions, key=lambda region: (region.parameter, region.kind))
    # NCCL lacks some dtypes, such as int16. A single element may have any stride.
    bits = (it.values.as_strided(it.values.shape, (1,)).view(torch.uint8) for it in in_order)
    for pieces in in_segments(bits):
        if len(pieces) == 1 and pieces[0].is_cuda:
            dist.broadcast(pieces[0], source, group)
            continue
        sizes = [*map(len, pieces)]
        joined = torch.empty(sum(sizes), dtype=torch.uint8, device="cuda")
        if is_source := source == dist.get_rank():
            torch._foreach_copy_(joined.split(sizes), pieces)
        dist.broadcast(joined, source, group)
        if not is_source:
            torch._foreach_copy_(pieces, joined.split(sizes))


def are_alike(regions: Iterable[Region], group: dist.ProcessGroup) -> bool:
    """Return whether `regions` have the same bits on all ranks of `group`."""
    found = checksums(((it.parameter, it.kind), it.values) for it in regions)
    own = hash(tuple(found[name] for name in sorted(found)))
    return bool(_all_gather(torch.tensor([own]), group).eq(own).all())


def _all_gather(own: Tensor, group: dist.ProcessGroup) -> Tensor:
    gathered = torch.empty(group.size(), len(own), dtype=own.dtype, device="cuda")
    dist.all_gather(list(gathered), own.cuda(), group)
    return gathered.cpu()
