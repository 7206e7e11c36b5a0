"""What everstep uses of Megatron to check a rank's world, flags and data sets."""

from __future__ import annotations

from typing import Final

from everstep.trainer.features.inputs.before_pretrain import NewOptimizers, UneditedFlags
from everstep.trainer.features.inputs.initial_weights import InitialWeights
from everstep.trainer.features.inputs.same_inputs import SameInputs
from everstep.trainer.features.inputs.world import PlannedWorld
from everstep.trainer.hooks.arguments import VALIDATE
from everstep.trainer.hooks.bridge import config as bridge_config
from everstep.trainer.hooks.hooks import Feature

_BUILDER = "megatron.core.datasets.blended_megatron_dataset_builder:BlendedMegatronDatasetBuilder"
_NAME = "keeping the flags and data of the start"
_WITHOUT = "A recovery adopts edits of the files that the script reads."
_OF_BOTH_LOOPS: Final = {
    f"{_BUILDER}.build from 0.13": SameInputs.build_datasets,
    "build_pretraining_data_loader(dataset) from 0.13": SameInputs.build_loader,
    "train": SameInputs.train,
}

SAME_INPUTS: Final = Feature(
    _NAME,
    _WITHOUT,
    hooks={
        SameInputs: {
            VALIDATE: SameInputs.validate,
            "setup_model_and_optimizer": SameInputs.set_up,
            **_OF_BOTH_LOOPS,
        },
        NewOptimizers: {"torch.optim:Optimizer.__init__": NewOptimizers.build},
    },
    inner_hooks={SameInputs: {"pretrain": SameInputs.pretrain}},
)

BRIDGE_SAME_INPUTS: Final = Feature(
    _NAME,
    _WITHOUT,
    hooks={
        SameInputs: {bridge_config.VALIDATE: SameInputs.validate_bridge, **_OF_BOTH_LOOPS},
    },
)

LOADING_FLAGS: Final = Feature(
    "keeping the loading flags",
    hooks={
        InitialWeights: {VALIDATE: InitialWeights.validate},
        UneditedFlags: {VALIDATE: UneditedFlags.validate},
    },
)

BRIDGE_LOADING_FLAGS: Final = Feature(
    "keeping the loading flags",
    hooks={
        InitialWeights: {bridge_config.VALIDATE: InitialWeights.validate_bridge},
        UneditedFlags: {bridge_config.VALIDATE: UneditedFlags.validate_bridge},
    },
)

PLANNED_WORLD: Final = Feature(
    "checking the ranks' world",
    without="A script that ignores RANK and WORLD_SIZE goes unnoticed.",
    hooks={
        PlannedWorld: {
            "torch.distributed:init_process_group(rank?, world_size?)": PlannedWorld.join,
            "setup_model_and_optimizer": PlannedWorld.set_up,
        }
    },
)
