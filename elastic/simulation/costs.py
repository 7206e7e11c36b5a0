"""The published costs of recoveries and checkpoints on real clusters, by job size. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

import numpy as np


class Costs(NamedTuple):
    """The costs that a simulation assumes, in seconds except for the two ratios.

    `SOURCES` describes each cost and its source.
    """

    step: float
    redo: float
    detect: float
    nccl: float
    warm_up: float
    reshard: float
    rank_restart: float
    restart: float
    save: float
    everstep_ratio: float
    megatron_ratio: float


SOURCES = {
    "step": "a step at full speed; from the model's FLOPs at 40 % MFU, or else assumed",
    "redo": "the work that a failure interrupts; half a step, and one more on Megatron's loop",
    "detect": "detecting a failure, under every policy; ByteRobust reports 2 to 60 s (second-hand)",
    "nccl": "new communicators; FT-HSDP, Figure 2: 17 s on 16K GPUs, 200 s on 98K (second-hand)",
    "warm_up": "the first step in a new layout; assumed from TrainMover's 20 s for a warm standby",
    "reshard": "moving state between GPUs; assumed",
    "rank_restart": "restarting the ranks from a snapshot; 2/3 of a cold restart, like FT-HSDP's "
    "warm restart on 98K GPUs",
    "restart": "a cold restart; FT-HSDP, Figure 2: 200 s on 16K GPUs, 900 s on 98K (second-hand)",
    "save": "the stall for a checkpoint; ByteRobust, Table 8, for Megatron: 6.8 s on 2K GPUs, 13 s "
    "on 8K",
    "everstep_ratio": "the step time of everstep's loop relative to stock Megatron; assumed (0.97 "
    "on CPUs)",
    "megatron_ratio": "the step time of Megatron's loop with snapshots relative to stock Megatron; "
    "assumed (7 ms per step on CPUs)",
}
FREE = {name: 1.0 if name.endswith("ratio") else 0.0 for name in Costs._fields}
"""The cost overrides that remove all overheads, so that only missing GPUs reduce the goodput."""


def costs_at(gpus: int, overrides: Mapping[str, float]) -> Costs:
    """Return the published costs for a job on this number of GPUs, with `overrides` applied."""

    def between(*points: tuple[int, float]) -> float:
        """Interpolate linearly between the published sizes, without extrapolating."""
        sizes, seconds = zip(*points, strict=True)
        return float(np.interp(gpus / 1024, sizes, seconds))

    restart = overrides.get("restart", between((16, 200), (22, 300), (64, 600), (96, 900)))
    return Costs(
        step=(step := overrides.get("step", 10.0)),
        redo=step / 2,
        detect=30.0,
        nccl=between((16, 17), (22, 30), (64, 100), (96, 200)),
        warm_up=20.0,
        reshard=5.0,
        rank_restart=restart * 2 / 3,
        restart=restart,
        save=between((2, 6.8), (4, 7.1), (8, 13.0)),
        everstep_ratio=1.03,
        megatron_ratio=1.01,
    )._replace(**overrides)
