"""Decides which of Megatron's process groups need no communicator of their own in a recovery. Pure.

Groups of the same ranks may share one if all members launch in the same order, and if no operation
then waits for one that it used to overlap. The same ranks and options give the same bits.

That holds for the groups that Megatron uses outside of the forward and backward passes. Their
collectives are synchronous, so different orders would deadlock under torchrun too. They may join
the tensor-parallel group or the one that reduces gradients, which never have the same ranks. The
groups of experts, of context parallelism and of the pipeline run beside those two, and stay apart.
So does any group that the script has used for messages, or in a thread of its own.
"""

from __future__ import annotations

from typing import Final

WORLD: Final = "default_pg"
REPLICA: Final = "MODEL_PARALLEL_GROUP"
ACROSS_REPLICAS: Final = "DATA_PARALLEL_GROUP_WITH_CP"
MAY_SHARE: Final = frozenset(
    {
        WORLD,
        REPLICA,
        ACROSS_REPLICAS,
        "TENSOR_MODEL_PARALLEL_GROUP",
        "DATA_PARALLEL_GROUP",
        "EMBEDDING_GROUP",
        "INTRA_DISTRIBUTED_OPTIMIZER_INSTANCE_GROUP",
        "EXPERT_TENSOR_MODEL_PIPELINE_PARALLEL_GROUP",
        "EXPERT_TENSOR_MODEL_PIPELINE_PARALLEL_GROUP_WITH_EGTP",
    }
)
"""The descriptions that torch and Megatron give these groups."""


def may_connect_late(description: str) -> bool:
    """Return whether all members take part in a group's first operation, as nccl2 needs for that.

    The stages of a pipeline begin with a message, and so may the groups of a script.
    """
    return "_GROUP" in description and description != "PIPELINE_MODEL_PARALLEL_GROUP"
