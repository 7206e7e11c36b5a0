"""The names and the order of the checks. Importing this loads torch."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from everstep.trainer.own_loop.gpu_check import aborts, hybrids, jobs, precisions, profiles
from everstep.trainer.selftest.gpu_check import (
    demo,
    hangs,
    in_place,
    megatron_loop,
    network,
    nvlink,
    snapshot_buffers,
)
from everstep.trainer.selftest.gpu_check.session import Check, CheckRefused

ALIASES = {
    "abort during a kernel": "abort beside a kernel",
    "shared GPU, gloo": "shared card, gloo",
    "shared GPU, NCCL": "shared card, NCCL",
    "one GPU per worker": "between cards",
}
"""The names of checks in version 0.3.0, which --only also accepts."""


def select(texts: Sequence[str]) -> dict[str, Check]:
    """Return the checks whose names have one of the `texts`, or all if there is no text."""
    checks = _checks()
    chosen = set[str]()
    for text in texts or [""]:
        names = {name for name in checks if text in name or text in ALIASES.get(name, "")}
        if not names:
            listed = "".join(f"\n  {name}" for name in checks)
            raise CheckRefused(f"--only: No check has {text!r} in its name. They are:{listed}")
        chosen |= names
    return {name: check for name, check in checks.items() if name in chosen}


def _checks() -> dict[str, Check]:
    """Return the checks in order. Megatron's loop comes first, in case the time runs out."""
    on_megatrons_loop: dict[str, Check] = {
        "Megatron's loop": megatron_loop.bfloat16,
        "in place, selective aborts": in_place.repeated_aborts,
        "in place, other rank numbers": in_place.other_rank_numbers,
        "in place, warm spare": in_place.warm_spare,
        "asynchronous saves": in_place.asynchronous_saves,
        "hangs, endless kernel": hangs.hung_kernel,
        "hangs, NCCL error": hangs.nccl_error,
        "hangs, timeout": hangs.timeout,
        "pair test": network.pair_test,
        "Megatron's loop, delayed scaling": megatron_loop.delayed_fp8,
        "Megatron's loop, CUDA graphs": megatron_loop.cuda_graphs,
        "Megatron's loop, full-iteration graphs": megatron_loop.full_graphs,
        "Megatron's loop, MXFP8": partial(megatron_loop.block_scaled, name="MXFP8"),
        "Megatron's loop, NVFP4": partial(megatron_loop.block_scaled, name="NVFP4"),
        "Megatron's loop, shrinking with graphs": partial(
            megatron_loop.reduced_tp, has_graphs=True
        ),
        "Megatron's loop, guest": megatron_loop.reduced_tp,
        "guest with delayed scaling": partial(megatron_loop.reduced_tp, fp8=True),
        "guest with context parallelism": megatron_loop.context_parallel,
        "Megatron's loop, fewer pipeline stages": megatron_loop.fewer_stages,
        "snapshot buffers": snapshot_buffers.pinning,
        "NVLink domain": nvlink.domains,
        "Megatron's loop, spare node": nvlink.spare_node,
        "Megatron's loop, demo": demo.on_real_gpus,
        **{
            f"state of {name}": partial(megatron_loop.rarer_state, name=name)
            for name in megatron_loop.RARER_STATE
        },
    }
    on_own_loop: dict[str, Check] = {
        "one worker": jobs.alone,
        "profile": profiles.profiled,
        "abort during a kernel": aborts.abort_during_kernel,
        "bfloat16": partial(precisions.uneven, fp8=False),
        "fast paths": partial(precisions.uneven, fp8=False, fast=True),
        "packed, hidden dropout": partial(precisions.uneven, fp8=False, dropout="hidden_dropout"),
        "packed, attention dropout": partial(
            precisions.uneven, fp8=False, dropout="attention_dropout"
        ),
        "FP8": partial(precisions.uneven, fp8=True),
        **{
            f"hybrid, {name}": partial(hybrids.compare_with_cpu, name=name)
            for name in hybrids.MIXERS
        },
        "overlapped pipeline messages": jobs.interleaved,
        "shared GPU, gloo": jobs.sharing_over_gloo,
        "shared GPU, NCCL": jobs.sharing_over_nccl,
        "one GPU per worker": jobs.one_gpu_per_worker,
        "kill in an all-reduce": partial(aborts.peer_killed, connecting=False),
        "kill while connecting": partial(aborts.peer_killed, connecting=True),
    }
    return on_megatrons_loop | on_own_loop
