"""The checks, in their order and with the GPUs that each needs. Importing this loads torch."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Final

from everstep.trainer.tools.selftest.gpu_check import (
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
    stragglers,
    verified,
)
from everstep.trainer.tools.selftest.gpu_check.session import Check, CheckRefused

_ALL: Final = (8, 4, 2)
_TWO_REPLICAS: Final = (8, 4)

MAIN_PATH: Final = {
    "bfloat16": Check(verified.bfloat16, _ALL),
    "in place, selective aborts": Check(in_place.repeated_aborts, (4,)),
    "in place, deep model": Check(in_place.deep_model, (2,)),
    "hangs, endless kernel": Check(hangs.hung_kernel, (2,)),
    "guest": Check(verified.reduced_tp, _TWO_REPLICAS, is_timed=True),
}
"""torchrun's bits, kills, a hang and a lost GPU. These come first, with their own verdict."""

_OTHERS: Final = {
    "snapshot buffers": Check(snapshot_buffers.pinning, is_timed=True, needs_megatron=False),
    "optimizer checksums": Check(checksums.optimizer_state, is_timed=True, needs_megatron=False),
    "stragglers": Check(stragglers.busy_host, is_timed=True, needs_megatron=False),
    "in place, freed memory": Check(in_place.freed_memory, (4, 2), is_timed=True),
    "matrix products": Check(products.rounding, needs_megatron=False),
    "in place, blocked launch": Check(in_place.blocked_launch, (2,)),
    "in place, other rank numbers": Check(in_place.other_rank_numbers, (4,)),
    "in place, fewer connections": Check(in_place.fewer_connections, (6,)),
    "in place, warm spare": Check(in_place.warm_spare, (3,)),
    "in place, spare with script": Check(in_place.spare_warmed_by_script, (3,)),
    "in place, rejoin": Check(in_place.rejoin, (2,)),
    "asynchronous saves": Check(in_place.asynchronous_saves, (2,)),
    "hangs, NCCL error": Check(hangs.nccl_error, (2,)),
    "hangs, timeout": Check(hangs.timeout, (2,)),
    "pair test": Check(network.pair_test, (2,), needs_megatron=False),
    "recomputed activations": Check(checksums.recomputation, needs_megatron=False),
    "delayed scaling": Check(verified.delayed_fp8, _ALL),
    "CUDA graphs": Check(verified.cuda_graphs, _ALL),
    "full-iteration graphs": Check(verified.full_graphs, _ALL),
    "MXFP8": Check(partial(verified.block_scaled, name="MXFP8"), (4,)),
    "NVFP4": Check(partial(verified.block_scaled, name="NVFP4"), (4,)),
    "shrinking with graphs": Check(partial(verified.reduced_tp, has_graphs=True), _TWO_REPLICAS),
    "guest with delayed scaling": Check(
        partial(verified.reduced_tp, fp8=True), _TWO_REPLICAS, is_timed=True
    ),
    "guest with context parallelism": Check(verified.context_parallel, (8,), is_timed=True),
    "fewer pipeline stages": Check(verified.fewer_stages, _TWO_REPLICAS, is_timed=True),
    "kept kernels": Check(kept_kernels.on_a_new_node, needs_megatron=False),
    "NVLink domain": Check(nvlink.domains, needs_megatron=False),
    "spare node": Check(nvlink.spare_node, (4,)),
    "profile": Check(profiles.kernels),
    "demo": Check(demo.on_real_gpus, (4,)),
    **{
        f"state of {name}": Check(partial(verified.rarer_state, name=name), (2,))
        for name in verified.RARER_STATE
    },
}


def select(texts: Sequence[str]) -> dict[str, Check]:
    """Return the checks whose names have one of the `texts`, or all if there is no text."""
    checks = MAIN_PATH | _OTHERS
    chosen = set[str]()
    for text in texts or [""]:
        names = {name for name in checks if text in name}
        if not names:
            listed = "".join(f"\n  {name}" for name in checks)
            raise CheckRefused(f"--only: No check has {text!r} in its name. They are:{listed}")
        chosen |= names
    return {name: check for name, check in checks.items() if name in chosen}
