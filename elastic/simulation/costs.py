"""The published costs of recoveries and checkpoints on real clusters, by job size. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

import numpy as np

HANGS = 0.1
"""The share of failures that only a timeout detects. ByteRobust reports 9.9 %."""
LOW_OVERHEAD = 0.003
"""The lowest overhead that ByteRobust measured for a snapshot of every step (Table 8)."""

# The parts of a restart, in seconds. `SOURCES` says where they come from.
_IMPORTS, _COMMUNICATORS, _SET_UP, _LOAD_SHARED, _LOAD_LOCAL = 20, 65, 108, 94, 5
_RESTART_AT_98K, _WARM_SWAP = 600, 20


class Costs(NamedTuple):
    """The costs that a simulation assumes, in seconds except for `fallback` and the two ratios.

    `SOURCES` describes each cost and its source.
    """

    step: float
    redo: float
    detect: float
    hang: float
    peer_timeout: float
    ideal_timeout: float
    restart: float
    local_restart: float
    rank_restart: float
    in_place: float
    cold_rank: float
    fallback: float
    failed_attempt: float
    regroup: float
    drop_rejoin: float
    nccl: float
    warm_up: float
    reshard: float
    save: float
    write: float
    local_write: float
    everstep_ratio: float
    megatron_ratio: float

    def detection(self, timeout: float) -> float:
        """Return the mean time to detect a failure, if a hang takes this timeout."""
        return self.detect + HANGS * max(0.0, timeout - self.detect)


SOURCES = {
    "step": "a step at full speed; from the model's FLOPs at an assumed 40 % MFU",
    "redo": "the work that a failure interrupts; half a step, and one more on Megatron's loop",
    "detect": "detecting a reported fault; ByteRobust (arXiv 2509.16293), Table 3",
    "hang": f"detecting a hang, as {HANGS:.0%} of failures are; health.progress_floor_seconds",
    "peer_timeout": "the same for nvrx and restart, and any failure for drop; the timeouts of "
    "nvidia-resiliency-ext's example and of torchft",
    "ideal_timeout": "detecting a hang for drop-ideal; assumed",
    "restart": "a restart from shared storage; TrainMover (OSDI 2026), 2.3, with imports from "
    "MLPerf 5.0 logs, and growing above 16K GPUs as in FT-HSDP (second-hand)",
    "local_restart": "the same from a node-local checkpoint, which is assumed to load in 5 s",
    "rank_restart": "the same from a snapshot, without the imports",
    "in_place": "a recovery in which the other ranks keep running; TrainMover's swap of a warm "
    "spare, plus one communicator over all ranks from FT-HSDP",
    "cold_rank": "what a new process or a new guest adds to that; TrainMover, 2.3",
    "fallback": "the share of those attempts that end in a restart of all ranks; assumed",
    "failed_attempt": "the time that such an attempt wastes; assumed to equal a restart, between "
    "the deadlines for an abort and for a start",
    "regroup": "dropping a replica; ncclCommShrink in NVIDIA-NeMo/RL, pull request 3334, "
    "extrapolated above 1,024 ranks",
    "drop_rejoin": "adding a replica for drop; FT-HSDP (arXiv 2602.00277, second-hand)",
    "nccl": "new communicators on everstep's loop; TrainMover, 2.3, and FT-HSDP above 16K GPUs",
    "warm_up": "that loop's first step in a new layout; assumed from TrainMover's warm standby",
    "reshard": "moving state between GPUs; assumed",
    "save": 'the stall of an asynchronous save; PyTorch blog, "6x faster Async Checkpointing"',
    "write": "its background write to shared storage; the same source",
    "local_write": "the background write of a replicated node-local checkpoint; assumed",
    "everstep_ratio": "the step time of everstep's loop relative to stock Megatron; assumed (0.97 "
    "on CPUs)",
    "megatron_ratio": "the step time of Megatron's loop with snapshots relative to stock Megatron; "
    "assumed until it is measured on GPUs",
}
UNITLESS = "fallback", "everstep_ratio", "megatron_ratio"
FREE = {name: 1.0 if name.endswith("ratio") else 0.0 for name in Costs._fields}
"""The cost overrides that remove all overheads, so that only missing GPUs reduce the goodput."""


def costs_at(gpus: int, replicas: int, overrides: Mapping[str, float]) -> Costs:
    """Return the published costs for a job of this size, with `overrides` applied.

    An override of `restart` scales the other two restarts, one of `rank_restart` scales the
    recovery in place, and one of `nccl` also sets `regroup`.
    """

    def by_size(at_16k: float, at_98k: float) -> float:
        """Interpolate linearly between the published sizes, without extrapolating."""
        return float(np.interp(gpus, (16_384, 98_304), (at_16k, at_98k)))

    growth = by_size(1, _RESTART_AT_98K / (_COMMUNICATORS + _SET_UP + _LOAD_SHARED))
    start = (_COMMUNICATORS + _SET_UP) * growth
    restart = _IMPORTS + start + _LOAD_SHARED * growth
    scale = overrides.get("restart", restart) / restart
    rank_restart = overrides.get("rank_restart", scale * (start + _LOAD_LOCAL))
    rank_scale = rank_restart / (start + _LOAD_LOCAL)
    return Costs(
        step=(step := overrides.get("step", 10.0)),
        redo=step / 2,
        detect=10.0,
        hang=30.0,
        peer_timeout=60.0,
        ideal_timeout=30.0,
        restart=restart,
        local_restart=scale * (_IMPORTS + start + _LOAD_LOCAL),
        rank_restart=rank_restart,
        in_place=rank_scale * (_WARM_SWAP + by_size(17, 200)),
        cold_rank=rank_scale * _SET_UP,
        fallback=0.1,
        failed_attempt=rank_restart,
        regroup=overrides.get("nccl", 3.2 + 0.0025 * replicas),
        drop_rejoin=100.0,
        nccl=by_size(_COMMUNICATORS, 200),
        warm_up=20.0,
        reshard=5.0,
        save=1.0,
        write=67.0,
        local_write=10.0,
        everstep_ratio=1.03,
        megatron_ratio=1.01,
    )._replace(**overrides)
