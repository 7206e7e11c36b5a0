"""What everstep uses of Megatron for multimodal (MIMO) models with one layout per module."""

from __future__ import annotations

from typing import Final

from everstep.trainer.adapter.mimo.checkpoints import ModuleSizes
from everstep.trainer.adapter.mimo.fewer_replicas import FullJob, MimoRank
from everstep.trainer.adapter.mimo.grids import SmallerGrids
from everstep.trainer.adapter.mimo.reading import Grids, without_nccl
from everstep.trainer.features.fewer_replicas.world import CONTAINER
from everstep.trainer.hooks import torch_names
from everstep.trainer.hooks.arguments import VALIDATE
from everstep.trainer.hooks.hooks import Feature
from everstep.trainer.hooks.names import in_module

_GRID = "megatron.core.hyper_comm_grid:HyperCommGrid"
_MODEL = "megatron.core.models.mimo:MimoModel"
_PIPELINE = "megatron.core.pipeline_parallel"
_COMMUNICATOR = f"{_PIPELINE}.multimodule_communicator:MultiModulePipelineCommunicator"

FINDING_GRIDS: Final = Feature(
    "recognizing a MIMO job on the login node",
    permanent={"torch.distributed.distributed_c10d:_new_group_with_tag": without_nccl},
    hooks={
        Grids: {
            f"{_GRID}.__init__ from 0.14": Grids.note_grid,
            f"{_COMMUNICATOR}.__init__ from 0.16": Grids.note_communicator,
        }
    },
)

MIMO: Final = Feature(
    "support for MIMO models",
    without="Other models are not affected.",
    uses=(
        _MODEL,
        f"{_GRID}._views",
        f"{_COMMUNICATOR}.module_to_grid_map",
        "megatron.core.models.mimo.optimizer:MimoOptimizer._active_optimizers",
        "megatron.core.process_groups_config:ProcessGroupCollection.use_mpu_process_groups",
        *in_module("megatron.core.utils", "get_pg_rank", "get_pg_size"),
    ),
)

MIMO_FEWER_REPLICAS: Final = Feature(
    "running a MIMO model on fewer replicas",
    without="Other models are not affected.",
    hooks={
        SmallerGrids: {
            f"{_GRID}.__init__(shape, dim_names, rank_offset)": SmallerGrids.build,
            f"{_GRID}.register_view(shape, dim_names)": SmallerGrids.add_view,
            f"{_GRID}.create_pg(dims)": SmallerGrids.add_group,
        },
        FullJob: {
            "megatron.training.arguments:parse_args": FullJob.parse,
            VALIDATE: FullJob.validate,
            "train(pg_collection)": FullJob.train,
            f"{CONTAINER}.get_model_world_size from 0.21 "
            f"and with {CONTAINER}.get_batch_parallel_size": FullJob.model_world_size,
        },
        ModuleSizes: {
            "train": ModuleSizes.train,
            "megatron.training.checkpointing:_load_base_checkpoint from 0.13": (
                ModuleSizes.read_checkpoint
            ),
        },
        MimoRank: {
            "build_train_valid_test_datasets": MimoRank.build_loaders,
            "get_forward_backward_func": MimoRank.schedule,
            f"{_MODEL}._attach_modality_split_sizes": MimoRank.note_sample_sizes,
        },
    },
    uses=(
        f"{_GRID}._pgs",
        f"{_PIPELINE}.schedules:backward_step_multimodule(output_tensor)",
        *in_module(
            f"{_PIPELINE}.bridge_communicator",
            "BridgeCommunicator._batch_dim",
            "BridgeCommunicator._communicate_shapes",
            "BridgeCommunicator._split_tensor_at_batch_dim(aggregated_tensor)",
        ),
    ),
    of_torch=torch_names.FOR_SHRINKING_MIMO,
)
