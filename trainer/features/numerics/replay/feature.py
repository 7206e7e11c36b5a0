"""What replays inside a step use of Megatron."""

from __future__ import annotations

from typing import Final

from everstep.trainer.features.numerics.replay.model import TRACKERS
from everstep.trainer.features.numerics.replay.taped_steps import TapedSteps
from everstep.trainer.hooks import torch_names
from everstep.trainer.hooks.hooks import Feature
from everstep.trainer.hooks.names import in_module

_MACHINE = "megatron.core.rerun_state_machine"
_DDP = "megatron.core.distributed:DistributedDataParallel"

REPLAYS: Final = Feature(
    "replays inside a step",
    without="A spike is only reported, and a NaN is rerun from a snapshot.",
    hooks={
        TapedSteps: {
            "train_step(forward_backward_func?, model, optimizer)": TapedSteps.train_step,
            f"{_MACHINE}:RerunStateMachine._reduce_any(value)": TapedSteps.reduce_request,
        }
    },
    uses=(
        *(f"{tracker}?" for tracker in TRACKERS),
        *in_module(
            _MACHINE,
            "RerunMode.DISABLED",
            "RerunMode.VALIDATE_RESULTS",
            "RerunState.INITIAL_RUN",
            "RerunStateMachine.rerun_requested",
            "RerunStateMachine.state",
        ),
        *in_module(
            "megatron.core.distributed.param_and_grad_buffer",
            "_ParamAndGradBucket.grad_data",
            "_ParamAndGradBucketGroup.buckets",
            "_ParamAndGradBucketGroup.cached_grad_buffer_shard_list",
            "_ParamAndGradBucketGroup.ddp_config",
            "_ParamAndGradBucketGroup.intra_distributed_optimizer_instance_rank",
            "_ParamAndGradBuffer.extra_main_grads?",
        ),
        f"{_DDP}Config.check_for_large_grads",
        f"{_DDP}Config.check_for_nan_in_grad",
        f"{_DDP}.bucket_groups",
        f"{_DDP}.ddp_config",
        f"{_DDP}.expert_parallel_bucket_groups",
        f"{_DDP}.expert_parallel_buffers",
        f"{_DDP}.remove_forward_pre_hook_handles",
        "megatron.core.optimizer.clip_grads:multi_tensor_scale_tensor_impl?",
        "megatron.core.optimizer:DistributedOptimizer._copy_main_params_to_param_buffer?",
    ),
    of_torch=torch_names.FOR_REPLAYS,
)
