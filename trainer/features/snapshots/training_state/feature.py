"""What everstep uses of Megatron to copy the training state, and to restore it."""

from __future__ import annotations

from typing import Final

from everstep.trainer.features.snapshots.added_state.audit import SavedEntries
from everstep.trainer.features.snapshots.training_state.loop_start import LoopStart
from everstep.trainer.features.snapshots.training_state.outputs import Outputs
from everstep.trainer.features.snapshots.training_state.random_states import RepeatedCapture
from everstep.trainer.hooks import torch_names
from everstep.trainer.hooks.hooks import Feature
from everstep.trainer.hooks.names import in_module

_SHARDED = "use_distributed_optimizer use_layer_wise_distributed_optimizer"
_SPIKES = "check_for_spiky_loss check_for_large_grads"

SNAPSHOTS: Final = Feature(
    "in-memory snapshots",
    without="A recovery loads the newest checkpoint, whose weights are not checked for NaN.",
    helpers=("update_num_microbatches",),
    hooks={
        LoopStart: {"update_num_microbatches from 0.13": LoopStart.update_batch_size},
        SavedEntries: {
            "megatron.training.checkpointing:generate_state_dict from 0.13": SavedEntries.generate
        },
        Outputs: {
            "megatron.core.dist_checkpointing:save(sharded_state_dict)?": Outputs.save,
            "evaluate_and_print_results?": Outputs.evaluate,
        },
        RepeatedCapture: {
            "megatron.core.pipeline_parallel.schedules:create_cudagraphs?": RepeatedCapture.capture
        },
    },
    uses=(
        "megatron.core.fp8_utils:get_fp8_context for fp8",
        *in_module(
            "megatron.core.num_microbatches_calculator",
            "get_current_global_batch_size",
            "update_num_microbatches(consumed_samples)",
        ),
        *in_module(
            "megatron.core.optimizer.cpu_offloading.hybrid_optimizer",
            "HybridDeviceOptimizer._sync_sub_optimizers_state_to_hdo from 0.13 "
            "for optimizer_cpu_offload",
        ),
        *in_module(
            "megatron.core.optimizer.distrib_optimizer",
            f"DistributedOptimizer._copy_main_params_to_model_params for {_SHARDED}",
            f"DistributedOptimizer._get_model_param_range_map for {_SHARDED}",
            f"DistributedOptimizer.model_param_group_index_map for {_SHARDED}",
        ),
        *in_module(
            "megatron.core.optimizer.grad_scaler",
            "DynamicGradScaler._growth_tracker for fp16",
            "DynamicGradScaler._hysteresis_tracker for fp16",
        ),
        *in_module(
            "megatron.core.optimizer.optimizer",
            "Float16OptimizerWithFloat16Params._copy_main_params_to_model_params for fp16 bf16",
        ),
        *in_module(
            "megatron.core.rerun_state_machine",
            f"RerunStateMachine.large_value_counts from 0.13 for {_SPIKES}",
            f"RerunStateMachine.max_values from 0.13 for {_SPIKES}",
            "get_rerun_state_machine",
        ),
        "megatron.core.tensor_parallel.random:get_cuda_rng_tracker",
        "megatron.core.transformer.moe.moe_utils:RandomSTEShared._cache "
        "for moe_router_force_biased",
    ),
    of_torch=torch_names.FOR_SNAPSHOTS,
)
