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

from everstep.trainer.megatron_loop.snapshot_layout import SEGMENT_BYTES, Form, Region


class Part(NamedTuple):
    """The elements of a parameter that one rank reads, and the tensors saved for them."""

    parameter: str
    start: int
    stop: int
    forms: dict[str, Form]


def gather_parts(own: Sequence[Part], group: dist.ProcessGroup) -> list[tuple[int, Part]]:
    """Return the parts of all ranks in `group`, each with the global rank that reads it."""
    # `all_gather_object` would unpickle what comes from the network.
    encoded = msgspec.msgpack.encode(own)
    sizes = _all_gather(torch.tensor([len(encoded)]), group).flatten().tolist()
    padded = torch.frombuffer(bytearray(encoded.ljust(max(sizes))), dtype=torch.uint8)
    rows = _all_gather(padded, group).numpy()
    return [
        (dist.get_global_rank(group, rank), part)
        for rank, size in enumerate(sizes)
        for part in msgspec.msgpack.decode(rows[rank, :size].tobytes(), type=list[Part])
    ]


def broadcast(regions: Iterable[Region], source: int, group: dist.ProcessGroup) -> None:
    """Give the `regions` of one parameter the values that they have on the rank `source`."""
    for region in sorted(regions, key=lambda region: region.kind):
        # NCCL lacks some dtypes, such as int16. A single element may have any stride.
        bits = region.values.as_strided(region.values.shape, (1,)).view(torch.uint8)
        if bits.is_cuda:
            dist.broadcast(bits, source, group)
            continue
        for piece in bits.split(SEGMENT_BYTES):
            dist.broadcast(on_gpu := piece.cuda(), source, group)
            piece.copy_(on_gpu)


def _all_gather(own: Tensor, group: dist.ProcessGroup) -> Tensor:
    gathered = torch.empty(group.size(), len(own), dtype=own.dtype, device="cuda")
    dist.all_gather(list(gathered), own.cuda(), group)
    return gathered.cpu()
