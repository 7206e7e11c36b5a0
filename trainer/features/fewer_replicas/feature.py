"""What everstep uses of Megatron to train on the same samples with fewer replicas."""

from __future__ import annotations

from typing import Final

from everstep.trainer.features.fewer_replicas import groups, padding
from everstep.trainer.features.fewer_replicas.data import Loaders
from everstep.trainer.features.fewer_replicas.padding import Padding
from everstep.trainer.features.fewer_replicas.varying_batches import VaryingBatches
from everstep.trainer.features.fewer_replicas.world import BATCH_PARALLEL_SIZE, World
from everstep.trainer.hooks import torch_names
from everstep.trainer.hooks.arguments import VALIDATE
from everstep.trainer.hooks.hooks import Feature
from everstep.trainer.hooks.names import in_module

_GRAPHS = "megatron.core.transformer.cuda_graphs"
_FULL_GRAPH = "megatron.core.full_cuda_graph:FullCudaGraphWrapper"
_MOE = "megatron.core.transformer.moe"
_MTP = "megatron.core.transformer.multi_token_prediction"
_SAMPLERS = "megatron.training.datasets.data_samplers"
_FOR_REPLICA = "__init__(data_parallel_rank, data_parallel_size)"
_SCHEDULES = "megatron.core.pipeline_parallel.schedules"
_LOG_MOE = f"{_MOE}.moe_logging:MoEMetricsTracker.record(value)"
_OLD_LOG_MOE = f"{_MOE}.router:save_to_aux_losses_tracker(loss)"
_LOG_MTP = f"{_MTP}:MTPLossLoggingHelper.save_metrics_to_tracker"
_OLD_LOG_MTP = f"{_MTP}:MTPLossLoggingHelper.save_loss_to_tracker"
_LOG_DISTILLATION = f"{_MTP}:MTPLossLoggingHelper.save_kd_loss_to_tracker"
NEEDS_ALL_GPUS: Final = "The job needs a spare for each GPU that it loses."
REDUCTIONS_END: Final = (
    "megatron.core.distributed.finalize_model_grads:reset_model_temporary_tensors(model)"
)
"""What `finalize_model_grads` calls after its last reduction, and before it divides by the tokens.
Scripts wrap, copy and extend that function, so its own start and end are no place for a hook."""

_KINDS = "no_pipelining", "pipelining_with_interleaving", "pipelining_without_interleaving"
_FOR_GRAPHS = "for cuda_graph_impl enable_cuda_graph external_cuda_graph vision_cuda_graph_impl"
_OF_SCHEDULE = "data_iterator, num_microbatches"
_OF_TABLE = "num_microbatches, num_model_chunks, microbatch_group_size_per_vp_stage"
_IN_MOE = {
    f"{_MOE}.moe_utils:MoEAuxLossAutoScaler.forward(ctx)": padding.attach_loss,
    f"{_MOE}.moe_utils:MoEAuxLossAutoScaler.backward(ctx)": padding.auxiliary_gradient,
    f"{_MOE}.router:TopKRouter._apply_expert_bias": padding.skip_padding,
}
_IN_MTP = {
    f"{_MTP}:MTPLossAutoScaler.forward(ctx)": padding.attach_loss,
    f"{_MTP}:MTPLossAutoScaler.backward(ctx)": padding.auxiliary_gradient,
}
_IN_LOGS = {
    **dict.fromkeys((_OLD_LOG_MOE, _LOG_MOE), padding.log_router_loss),
    **dict.fromkeys((_OLD_LOG_MTP, _LOG_MTP), padding.log_mtp_loss),
    _LOG_DISTILLATION: padding.skip_padding,
}
_IN_STEPS = {
    f"{REDUCTIONS_END} from 0.15": padding.end_reductions,
    "megatron.core.rerun_state_machine:RerunDataIterator.__next__": padding.read_batch,
    f"{_SCHEDULES}:forward_step_calc_loss(num_microbatches)": padding.end_forward,
    f"{_SCHEDULES}:get_schedule_table({_OF_TABLE}) for pipeline_model_parallel_size": (
        groups.schedule_table
    ),
    f"{_SCHEDULES}:backward_step(output_tensor)": padding.backward,
    # MIMO_FEWER_REPLICAS requires this one.
    f"{_SCHEDULES}:backward_step_multimodule(output_tensor)?": padding.backward,
    # DUMMY_ROUTING and DUMMY_MTP require these of the models that run them.
    **{f"{name}?": hook for name, hook in (_IN_MOE | _IN_MTP | _IN_LOGS).items()},
    "megatron.training.training:update_seqlen_stats_from_cu_seqlens from 0.18": (
        padding.skip_padding
    ),
    "megatron.training.utils:average_losses_across_data_parallel_group(losses)": (
        padding.average_losses
    ),
}

DUMMY_MICROBATCHES: Final = Feature(
    "dummy microbatches",
    without=NEEDS_ALL_GPUS,
    hooks={
        Padding: {
            "get_forward_backward_func": Padding.schedule,
            f"{_FULL_GRAPH}.data_read(training, num_microbatches) from 0.14 {_FOR_GRAPHS}": (
                Padding.read_for_graph
            ),
            f"{_GRAPHS}:TECudaGraphHelper.create_cudagraphs from 0.14 {_FOR_GRAPHS}": (
                Padding.capture_layers
            ),
            **{
                f"{_SCHEDULES}:forward_backward_{kind}({_OF_SCHEDULE}) from 0.13": (
                    Padding.run_directly
                )
                for kind in _KINDS
            },
            **{name: Padding.in_steps(hook) for name, hook in _IN_STEPS.items()},
        }
    },
    uses=(
        f"{_GRAPHS}:get_num_microbatches from 0.14 {_FOR_GRAPHS}",
        *in_module(
            "megatron.core.num_microbatches_calculator",
            "ConstantNumMicroBatchesCalculator",
            "_GLOBAL_NUM_MICROBATCHES_CALCULATOR",
            "get_current_global_batch_size",
            "get_micro_batch_size",
        ),
        "megatron.core.utils:get_model_config",
        "megatron.core.parallel_state:is_initialized",
        "megatron.core.parallel_state:get_tensor_and_context_parallel_group",
        "megatron.core.parallel_state:get_expert_model_parallel_world_size",
        "megatron.core.tensor_parallel:get_expert_parallel_rng_tracker_name",
        "megatron.core.tensor_parallel.random:get_cuda_rng_tracker",
        "megatron.training.global_vars:_GLOBAL_ARGS",
    ),
    of_torch=torch_names.FOR_SHRINKING,
)

DUMMY_ROUTING: Final = Feature(
    "dummy microbatches in MoE layers",
    without=NEEDS_ALL_GPUS,
    uses=(*_IN_MOE, f"{_OLD_LOG_MOE} or {_LOG_MOE}"),
)

DUMMY_MTP: Final = Feature(
    "dummy microbatches in multi-token prediction",
    without=NEEDS_ALL_GPUS,
    uses=(*_IN_MTP, f"{_OLD_LOG_MTP} or {_LOG_MTP}", f"{_LOG_DISTILLATION} from 0.21"),
)

FEWER_REPLICAS: Final = Feature(
    "running on fewer replicas",
    without=NEEDS_ALL_GPUS,
    hooks={
        World: {
            VALIDATE: World.validate,
            "save_checkpoint": World.with_real_sizes,
            "load_checkpoint": World.with_real_sizes,
            BATCH_PARALLEL_SIZE: World.batch_parallel_size,
        },
        Loaders: {
            f"{_SAMPLERS}:MegatronPretrainingSampler.{_FOR_REPLICA}": Loaders.create_sampler,
            f"{_SAMPLERS}:MegatronPretrainingRandomSampler.{_FOR_REPLICA}": Loaders.create_sampler,
            "build_train_valid_test_data_loaders": Loaders.build_loaders,
            "dummy_train_step": Loaders.skip_iteration,
        },
        Padding: {"evaluate(data_iterator)": Padding.evaluate},
    },
    uses=(
        "get_num_microbatches",
        "mpu",
        "megatron.core.num_microbatches_calculator:_GLOBAL_NUM_MICROBATCHES_CALCULATOR",
        *in_module(
            "megatron.core.parallel_state",
            "get_data_parallel_group",
            "get_data_parallel_rank",
            "get_data_parallel_world_size",
            "get_pipeline_model_parallel_world_size",
            "get_virtual_pipeline_model_parallel_world_size",
        ),
    ),
)

VARYING_BATCHES: Final = Feature(
    "varying batches",
    without="train.batch_tolerance has no effect.",
    hooks={
        VaryingBatches: {
            "train_step": VaryingBatches.train_step,
            "megatron.core.optimizer_param_scheduler:OptimizerParamScheduler.step(increment)": (
                VaryingBatches.advance_schedule
            ),
            "num_floating_point_operations(batch_size) from 0.13": VaryingBatches.count_flops,
            "training_log": VaryingBatches.log,
            "save_checkpoint_and_time": VaryingBatches.after_step,
            "checkpoint_and_decide_exit": VaryingBatches.after_step,
        }
    },
    uses=("megatron.core.num_microbatches_calculator:get_micro_batch_size",),
)
