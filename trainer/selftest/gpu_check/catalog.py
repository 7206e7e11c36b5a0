"""The names and the order of the checks. Importing this loads torch."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from everstep.trainer.selftest.gpu_check import (
    checksums,
    demo,
    hangs,
    in_place,
    kept_kernels,
    network,
    nvlink,
    products,
    profiles,
    snapshot_buffers,
    verified,
)
from everstep.trainer.selftest.gpu_check.session import Check, CheckRefused


def select(texts: Sequence[str]) -> dict[str, Check]:
    """Return the checks whose names have one of the `texts`, or all if there is no text."""
    checks = _checks()
    chosen = set[str]()
    for text in texts or [""]:
        names = {name for name in checks if text in name}
        if not names:
            listed = "".join(f"\n  {name}" for name in checks)
            raise CheckRefused(f"--only: No check has {text!r} in its name. They are:{listed}")
        chosen |= names
    return {name: check for name, check in checks.items() if name in chosen}


def _checks() -> dict[str, Check]:
    """Return the checks in order. The most important come first, in case the time runs out."""
    return {
        "bfloat16": verified.bfloat16,
        "in place, selective aborts": in_place.repeated_aborts,
        "in place, other rank numbers": in_place.other_rank_numbers,
        "in place, fewer connections": in_place.fewer_connections,
        "in place, warm spare": in_place.warm_spare,
        "in place, spare with script": in_place.spare_warmed_by_script,
        "in place, rejoin": in_place.rejoin,
        "asynchronous saves": in_place.asynchronous_saves,
        "hangs, endless kernel": hangs.hung_kernel,
        "hangs, NCCL error": hangs.nccl_error,
        "hangs, timeout": hangs.timeout,
        "pair test": network.pair_test,
        "matrix products": products.rounding,
        "optimizer checksums": checksums.optimizer_state,
        "recomputed activations": checksums.recomputation,
        "delayed scaling": verified.delayed_fp8,
        "CUDA graphs": verified.cuda_graphs,
        "full-iteration graphs": verified.full_graphs,
        "MXFP8": partial(verified.block_scaled, name="MXFP8"),
        "NVFP4": partial(verified.block_scaled, name="NVFP4"),
        "shrinking with graphs": partial(verified.reduced_tp, has_graphs=True),
        "guest": verified.reduced_tp,
        "guest with delayed scaling": partial(verified.reduced_tp, fp8=True),
        "guest with context parallelism": verified.context_parallel,
        "fewer pipeline stages": verified.fewer_stages,
        "snapshot buffers": snapshot_buffers.pinning,
        "kept kernels": kept_kernels.on_a_new_node,
        "NVLink domain": nvlink.domains,
        "spare node": nvlink.spare_node,
        "profile": profiles.kernels,
        "demo": demo.on_real_gpus,
        **{
            f"state of {name}": partial(verified.rarer_state, name=name)
            for name in verified.RARER_STATE
        },
    }
