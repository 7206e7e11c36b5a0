"""What everstep uses of Megatron-FSDP to locate its shards."""

from __future__ import annotations

from typing import Final

from everstep.trainer.hooks.hooks import Feature
from everstep.trainer.hooks.names import in_module

FSDP_SNAPSHOTS: Final = Feature(
    "snapshots of Megatron-FSDP",
    without="A job with --use-megatron-fsdp recovers from its newest checkpoint.",
    uses=in_module(
        "megatron.core.distributed.fsdp.src.megatron_fsdp.param_and_grad_buffer",
        "DataParallelBuffer._get_item_slice_in_shard",
    ),
)
