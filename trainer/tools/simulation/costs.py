"""The published costs of recoveries and checkpoints on real clusters, by job size. Pure.

`launch` applies the ratio of a tiny job, whose start is mostly imports, to the imports on a
cluster. If they are only three quarters of that start, the cost is a third higher. In a start,
`burn_in` runs beside the imports that follow torch's. `requeue` is from a small Slurm, whereas
TrainMover reports 121 s on 8,192 GPUs.

`later_stages` is from the first iterations in Megatron-LM's golden values. Its dense models are
small, so a large one may take longer, and its large mixtures of experts are Mixtral's.

A job of four TP2 replicas under everstep pauses for these seconds, plus up to 20 to run the script
again:

    A replica is dropped                                        10
    A replica continues at reduced TP                           51
    A repaired node or a successor joins after its warm-up      23
    A warm spare joins a job that has never shrunk              32
    A spare joins cold                                         136
    A rank is killed, and the job waits for its successor      126
    All ranks are killed                                       168

The last two take 11 s more if the GPUs are too full for a standby's CUDA context. A warm-up takes
93 s. Data sets of the script's own move 12 of these into the pause that follows it.

A start takes 2.6 s more for the launcher, and 4.2 of the 12.2 s that test a node's GPUs. At
that test's upper bound of 76 s, everstep would be behind NVRx under Slurm below 2,048 GPUs.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import cache
from typing import NamedTuple

import numpy as np

from everstep.elastic.allocation.requeues import QUEUE_SECONDS
from everstep.elastic.planning.shape.job_shape import EAGER_RATIO, JobShape

HANGS = 0.1
"""The share of failures that only a timeout detects. ByteRobust reports 9.9 %."""
LOW_OVERHEAD = 0.003
"""The lowest overhead that ByteRobust measured for a snapshot of every step (Table 8)."""
HOST_SECONDS = 0.0055
"""What everstep adds to a step however rare its snapshots are (docs/benchmarks.md)."""
COPY_SECONDS = 0.0065
"""What a snapshot adds to that in the training thread, and by holding the GIL (the same page)."""
HOST_LINK_BYTES = 27e9
"""The bytes per second of a snapshot's copy. `everstep gpu-check` measures twice as many on one
H200, but in many nodes two GPUs share a link."""
HANDOVER_SECONDS = 1.0
"""The assumed time until the agents have a local copy whose transfer takes milliseconds."""

# The parts of a restart, in seconds. `SOURCES` says where they come from.
_IMPORTS = 20
_COMMUNICATORS = 65
_SET_UP = 108
_LOAD_SHARED = 94
_LOAD_LOCAL = 5
_RESTART_AT_98K = 600
_WARM_SWAP = 20
_DENSE_STAGE = 2
_EXPERT_STAGE = 25
_HIDDEN_LOAD = 0.5
RESTART_GROUPS = 7
"""The process groups of a rank in TrainMover's job (5.1), which share `_COMMUNICATORS`."""

# The measured inputs, from which everstep's costs of a start are derived.
RESUME_RATIO = 1.13
"""everstep's time to resume a tiny job on three nodes, over torchrun's (`benchmarks.launch`)."""
_AFTER_TORCH = 0.4
"""The share of that job's imports that is left when the tests of the GPUs begin."""
CONTEXT_SECONDS = 1.4
"""The time for a bare CUDA context, of which a node creates one at a time."""
_GPUS_PER_NODE = 8
_QUICK_TESTS = 1.0

# The shares of `Costs.cold_rank`. The emulator charges the same, but may not import them.
COMPILING = 44 / 150
"""That of the first step (TrainMover, 4.1)."""
CONTEXT = _GPUS_PER_NODE * CONTEXT_SECONDS / _SET_UP
"""That of the bare CUDA context."""
DATA_LOADER = (1 - COMPILING - CONTEXT) / 4
"""That of the data loader. It is assumed, as no figure is published."""
FIRST_BATCH = DATA_LOADER / 4
"""The assumed part of that for the builder, its barriers, the workers and the first batch."""


class Costs(NamedTuple):
    """The costs that a simulation assumes, in seconds except for `fallback` and the ratios.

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
    reshard: float
    save: float
    write: float
    local_write: float
    megatron_ratio: float
    eager_ratio: float
    script_rerun: float
    communicator: float
    stuck_rank: float
    torchrun_timeout: float
    requeue: float
    drop_stall: float
    launch: float = 0.0
    burn_in: float = 0.0
    imports: float = 0.0
    later_stages: float = 0.0
    read_ahead: float = 0.0
    job_wide: float = 0.0
    warm_loader: float = 0.0

    @property
    def own_start(self) -> float:
        """What everstep adds to the start of a node."""
        return self.launch + max(0.0, self.burn_in - _AFTER_TORCH * self.imports)

    def detection(self, timeout: float) -> float:
        """Return the mean time to detect a failure, if a hang takes this timeout."""
        return self.detect + HANGS * max(0.0, timeout - self.detect)


SOURCES = {
    "step": "a step at full speed; from the model's FLOPs at an assumed 40 % MFU",
    "redo": "the work that a failure interrupts; half a step. everstep also repeats the steps "
    "since its snapshot",
    "detect": "detecting a reported fault; ByteRobust (arXiv 2509.16293), Table 3",
    "hang": f"detecting a hang, as {HANGS:.0%} of failures are; from the job's health settings",
    "peer_timeout": "the same for nvrx and restart, and any failure for drop; the timeouts of "
    "nvidia-resiliency-ext's example and of torchft",
    "ideal_timeout": "detecting a hang for drop-ideal; assumed",
    "restart": "a restart from shared storage; TrainMover (OSDI 2026), 2.3, with imports from "
    "MLPerf 5.0 logs, and growing above 16K GPUs as in FT-HSDP (second-hand)",
    "local_restart": "the same from a node-local checkpoint, which is assumed to load in 5 s",
    "rank_restart": "the same from a snapshot, without the imports",
    "in_place": "a recovery at full size among ranks that have trained; script_rerun, job_wide, "
    "and a communicator for each group of a rank",
    "cold_rank": "what a cold process adds to that; TrainMover, 2.3 and 4.1",
    "warm_loader": "what is left of that after a warm-up; assumed to be "
    f"{FIRST_BATCH:.0%} of cold_rank with Megatron's data sets, and {DATA_LOADER:.0%} with a "
    "script's own",
    "fallback": "the share of those attempts that end in a restart of all ranks; assumed",
    "failed_attempt": "the time that such an attempt wastes; assumed to equal a restart, between "
    "the deadlines for an abort and for a start",
    "regroup": "dropping a replica; ncclCommShrink in NVIDIA-NeMo/RL, pull request 3334, "
    "extrapolated above 1,024 ranks",
    "drop_rejoin": "adding a replica for drop; FT-HSDP (arXiv 2602.00277, second-hand)",
    "reshard": "sending the state to a replica that rejoins under drop or drop-ideal; assumed",
    "save": 'the stall of an asynchronous save; PyTorch blog, "6x faster Async Checkpointing"',
    "write": "its background write to shared storage; the same source",
    "local_write": "the background write of a replicated node-local checkpoint; assumed",
    "megatron_ratio": "everstep's step time relative to stock Megatron, with a snapshot of every "
    "step; assumed until it is measured on GPUs",
    "eager_ratio": "the step time of a shrunken job that has lost its CUDA graphs, relative to "
    "that with them; assumed",
    "script_rerun": "running the script again and loading the snapshot; TrainMover's swap of a "
    "warm spare",
    "communicator": "connecting one process group; TrainMover, 2.3 and 5.1",
    "stuck_rank": "the wait for a hung rank to leave its step; from the job's health settings",
    "torchrun_timeout": "detecting a hang for torchrun; Megatron's --distributed-timeout-minutes",
    "requeue": "the gap between two allocations; measured on an idle Slurm, with an early "
    "StartTime. It is 1 s for chained jobs",
    "drop_stall": "the least that a failure stalls drop in all; peer_timeout up to 16K GPUs, and "
    "assumed to grow linearly to FT-HSDP's three minutes on 98K",
    "launch": "what everstep's launcher adds to a start; the imports of a restart take "
    f"{RESUME_RATIO:g} times as long, as measured on CPUs",
    "burn_in": "the test of the GPUs, which in a start runs beside the last "
    f"{_AFTER_TORCH:.0%} of the imports; mainly a CUDA context for each GPU of a node, as in "
    "rapidsai/dask-cuda, issue 198",
    "imports": "what a new node needs besides launch and burn_in before it can warm up; MLPerf "
    "5.0 logs",
    "later_stages": "the part of every restart in which pipeline stages compile in turn; "
    f"{_DENSE_STAGE} s for each after the first, or {_EXPERT_STAGE} s with experts, from "
    "Megatron-LM's golden values",
    "read_ahead": "what everstep saves of a restart by reading its files while the ranks "
    f"start; assumed to be {_HIDDEN_LOAD:.0%} of what shared storage adds to a load",
    "job_wide": "what a communicator takes longer if it spans all ranks; FT-HSDP. A job that "
    "has shrunk does without it",
}
UNITLESS = "fallback", "megatron_ratio", "eager_ratio"
FREE = {name: 1.0 if name.endswith("ratio") else 0.0 for name in Costs._fields}
"""The cost overrides that remove all overheads, so that only missing GPUs reduce the goodput."""


def costs_at(
    shape: JobShape, overrides: Mapping[str, float], groups: int, *, has_experts: bool
) -> Costs:
    """Return the published costs for a job of this shape, with `overrides` applied.

    Each rank uses `groups` process groups. An override of `restart` scales the other two restarts
    and `read_ahead`, one of `rank_restart` scales the recovery in place, and one of `in_place`
    scales its parts.
    """
    gpus = shape.workers

    def by_size(at_16k: float, at_98k: float) -> float:
        """Interpolate linearly between the published sizes, without extrapolating."""
        return float(np.interp(gpus, (16_384, 98_304), (at_16k, at_98k)))

    growth = by_size(1, _RESTART_AT_98K / (_COMMUNICATORS + _SET_UP + _LOAD_SHARED))
    each_stage = _EXPERT_STAGE if has_experts else _DENSE_STAGE
    later_stages = overrides.get("later_stages", (shape.stages - 1) * each_stage)
    start = (_COMMUNICATORS + _SET_UP) * growth + later_stages
    restart = _IMPORTS + start + _LOAD_SHARED * growth
    scale = overrides.get("restart", restart) / restart
    rank_restart = overrides.get("rank_restart", scale * (start + _LOAD_LOCAL))
    rank_scale = rank_restart / (start + _LOAD_LOCAL)
    rerun = overrides.get("script_rerun", rank_scale * _WARM_SWAP)
    communicator = overrides.get("communicator", rank_scale * _COMMUNICATORS / RESTART_GROUPS)
    job_wide = overrides.get("job_wide", rank_scale * slower_among(gpus))
    in_place = rerun + groups * communicator + job_wide
    parts_scale = overrides.get("in_place", in_place) / in_place if in_place else 0.0
    peer_timeout = overrides.get("peer_timeout", 60.0)
    return Costs(
        step=(step := overrides.get("step", 10.0)),
        redo=step / 2,
        detect=10.0,
        hang=30.0,
        peer_timeout=peer_timeout,
        ideal_timeout=30.0,
        restart=restart,
        local_restart=scale * (_IMPORTS + start + _LOAD_LOCAL),
        rank_restart=rank_restart,
        in_place=in_place,
        cold_rank=(cold_rank := overrides.get("cold_rank", rank_scale * _SET_UP)),
        fallback=0.1,
        failed_attempt=rank_restart,
        regroup=3.2 + 0.0025 * shape.replicas,
        drop_rejoin=100.0,
        reshard=5.0,
        save=1.0,
        write=67.0,
        local_write=10.0,
        megatron_ratio=1.01,
        eager_ratio=EAGER_RATIO,
        script_rerun=parts_scale * rerun,
        communicator=parts_scale * communicator,
        stuck_rank=30.0,
        torchrun_timeout=600.0,
        requeue=QUEUE_SECONDS,
        drop_stall=by_size(peer_timeout, 180),
        launch=(RESUME_RATIO - 1) * _IMPORTS,
        burn_in=_GPUS_PER_NODE * CONTEXT_SECONDS + _QUICK_TESTS,
        imports=rank_scale * _IMPORTS,
        later_stages=rank_scale * later_stages,
        read_ahead=scale * _HIDDEN_LOAD * (_LOAD_SHARED * growth - _LOAD_LOCAL),
        job_wide=parts_scale * job_wide,
        warm_loader=FIRST_BATCH * cold_rank,
    )._replace(**overrides)


@cache
def slower_among(ranks: int) -> float:
    """Return how many seconds longer than usual a communicator of so many ranks takes."""
    usual = _COMMUNICATORS / RESTART_GROUPS
    # In FT-HSDP, connecting all ranks takes 17 s on 16K GPUs, and 200 s on 98K.
    return float(np.interp(ranks, (1024, 16_384, 98_304), (usual, 17, 200))) - usual
