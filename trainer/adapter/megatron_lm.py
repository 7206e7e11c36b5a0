"""What everstep uses of Megatron-LM's own loop, which a script of Megatron Bridge does not run."""

from __future__ import annotations

from typing import Final

from everstep.trainer.features.checkpoints.checkpointing.loads import MegatronLoads
from everstep.trainer.features.checkpoints.checkpointing.retention import MostRecent
from everstep.trainer.features.hangs.probes.waits import Waits
from everstep.trainer.features.steps.loop import MegatronLoop
from everstep.trainer.features.steps.skips import Skips
from everstep.trainer.hooks import arguments
from everstep.trainer.hooks.arguments import VALIDATE
from everstep.trainer.hooks.hooks import Feature, enter_loop, watch_for_copies
from everstep.trainer.hooks.names import in_module

_SCHEDULER = "megatron.core.optimizer_param_scheduler:OptimizerParamScheduler"

MEGATRON_LM: Final = Feature(
    "following Megatron-LM's loop",
    # A script enters Megatron here, and the hooks must be around its functions by then.
    permanent={
        "pretrain": enter_loop,
        "megatron.training.arguments:parse_and_validate_args?": lambda call: call(),
    },
    set_up=watch_for_copies,
    hooks={
        MegatronLoop: {
            "setup_model_and_optimizer": MegatronLoop.set_up,
            "train": MegatronLoop.keep_time_limit,
            "num_floating_point_operations?": MegatronLoop.count_flops,
            "training_log(iteration, loss_dict, grad_norm, skipped_iter, learning_rate, "
            "loss_scale)": MegatronLoop.log,
            "checkpoint_and_decide_exit(iteration, num_floating_point_operations_so_far)": (
                MegatronLoop.count_step
            ),
            "maybe_finalize_async_save(terminate?) for async_save": MegatronLoop.finalize_saves,
            f"{_SCHEDULER}.step?": MegatronLoop.advance_schedule,
        },
        MegatronLoads: {
            VALIDATE: MegatronLoads.validate,
            "initialize_megatron?": MegatronLoads.initialize,
            "setup_model_and_optimizer": MegatronLoads.set_up,
            "load_checkpoint(model?, optimizer, opt_param_scheduler)": MegatronLoads.load,
            "train": MegatronLoads.train,
        },
        MostRecent: {
            "megatron.training.checkpointing:cleanup_old_non_persistent_checkpoint"
            "(save_dir?, leave_ckpt_num?)?": MostRecent.delete_beyond_count
        },
        Waits: {VALIDATE: Waits.read_flags},
    },
    # A script's wrapper sees a recovery as a load.
    inside=("load_checkpoint",),
    helpers=("num_floating_point_operations", "maybe_finalize_async_save"),
    inner_hooks={
        arguments.Edits: {"pretrain": arguments.Edits.pretrain},
        # A script's own version of a function need not call what Megatron's does.
        MegatronLoop: {
            "setup_model_and_optimizer": MegatronLoop.expect_load,
            "checkpoint_and_decide_exit": MegatronLoop.expect_timed_save,
            "save_checkpoint_and_time": MegatronLoop.expect_save,
        },
        MegatronLoads: {"setup_model_and_optimizer": MegatronLoads.load_without_flag},
        Skips: {"dummy_train_step(data_iterator)?": Skips.discard_batch},
    },
    uses=(
        "_TRAIN_START_TIME for exit_duration_in_mins",
        "megatron.training:get_args",
        "megatron.training.global_vars:_GLOBAL_RUN_CONFIG from 0.21 and with "
        "megatron.training.config.container:PretrainConfigContainer.get_batch_parallel_size",
        *in_module(
            "megatron.training.async_utils",
            "is_empty_async_queue for async_save",
            "maybe_finalize_async_save(blocking, terminate?) for async_save",
        ),
        "megatron.training.checkpointing:_get_non_persistent_iteration "
        "for non_persistent_ckpt_type",
    ),
)

SEEN_CALLS: Final = Feature(
    "noticing saves and loads",
    hooks={
        MegatronLoop: {
            "load_checkpoint": MegatronLoop.count_load,
            "save_checkpoint(iteration)": MegatronLoop.count_save,
            "save_checkpoint_and_time(iteration)": MegatronLoop.count_timed_save,
        }
    },
)
