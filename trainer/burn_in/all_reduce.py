"""One GPU's all-reduce between a pair of nodes (`health.pair_test`).

A broken link may hang or crash NCCL, so this runs in a process of its own (`pair_rank`).
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Final

import torch
import torch.distributed as dist

from everstep.elastic.rendezvous.client import RendezvousStore
from everstep.trainer.burn_in.pair_spec import PairRank

REPEATS: Final = 20
"""Each takes under a millisecond, so one busy host easily delays a few."""
ROOM_BYTES: Final = 2 << 30
"""The GPU memory that NCCL may need. A lack of it must not pass for a broken link."""


def time_all_reduce(own: PairRank, message_bytes: int, on_start: Callable[[], None]) -> float:
    """Return the seconds of the fastest of a few all-reduces.

    Calls `on_start` once all ranks have their GPU. Only later errors say something about the
    network. The ranks are done with each other when this returns.
    """
    # torch keeps no reference to the Python part of a store.
    connection = RendezvousStore(own.rendezvous, 2 * own.seconds, own.token)
    store = dist.PrefixStore(own.prefix, connection)
    try:
        data = _allocate(own.gpu, message_bytes)
    except Exception as error:
        store.set("start", f"{own.name} cannot take part: {error}")
        raise
    _meet(store, "start", own.size)
    on_start()
    dist.init_process_group(
        "nccl", store=store, rank=own.rank, world_size=own.size, device_id=data.device
    )
    times = []
    for _ in range(REPEATS):
        data.fill_(1.0)
        torch.cuda.synchronize()
        began = time.perf_counter()
        dist.all_reduce(data)
        torch.cuda.synchronize()
        times.append(time.perf_counter() - began)
        if not (data == own.size).all():
            raise RuntimeError("the all-reduce gave a wrong sum")
    _meet(store, "end", own.size)
    return min(times)


def _allocate(gpu: int, message_bytes: int) -> torch.Tensor:
    torch.cuda.set_device(gpu)
    free, _ = torch.cuda.mem_get_info()
    if free < ROOM_BYTES:
        raise RuntimeError(f"GPU {gpu} has {free >> 20} MiB free, and needs {ROOM_BYTES >> 20}")
    return torch.empty(message_bytes // 4, dtype=torch.float32, device="cuda")


def _meet(store: dist.Store, key: str, size: int) -> None:
    """Wait for all ranks, unless one writes to `key` why it will not come."""
    if store.add(f"{key}/ranks", 1) == size:
        store.set(key, "")
    if problem := store.get(key):
        raise RuntimeError(problem.decode())
