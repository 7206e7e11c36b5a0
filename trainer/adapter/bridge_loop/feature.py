"""What everstep uses of Megatron Bridge, besides the functions that `library` locates."""

from __future__ import annotations

from typing import Final

from everstep.trainer.adapter.bridge_loop.loop import BridgeLoop
from everstep.trainer.adapter.bridge_loop.mimo_loop import MimoLoop
from everstep.trainer.features.checkpoints.checkpointing.bridge_loads import (
    BridgeLoads,
    load_base_model,
)
from everstep.trainer.features.checkpoints.checkpointing.finished_data import FinishedData
from everstep.trainer.features.checkpoints.checkpointing.retention import MostRecent
from everstep.trainer.features.fewer_replicas.feature import NEEDS_ALL_GPUS
from everstep.trainer.features.fewer_replicas.on_bridge import FullJob
from everstep.trainer.features.fewer_replicas.padding import Padding
from everstep.trainer.features.hangs.probes.waits import Waits
from everstep.trainer.features.metrics.logging_hooks.writers import LoggerHooks
from everstep.trainer.features.reduced_tp.guest_model.feature import REDUCED_TP
from everstep.trainer.features.reduced_tp.guest_model.loop_changes import LoopChanges
from everstep.trainer.features.reduced_tp.guest_model.model import PaddedModel
from everstep.trainer.features.reduced_tp.guest_model.on_bridge import BridgeGuestLoop, resize
from everstep.trainer.hooks import workarounds
from everstep.trainer.hooks.bridge.config import VALIDATE
from everstep.trainer.hooks.bridge.library import SETUP_MIMO, TRAIN_MIMO, Bridge, silence_errors
from everstep.trainer.hooks.hooks import Feature
from everstep.trainer.hooks.names import in_module

_DATA = "megatron.bridge.data"
_TRAINING = "megatron.bridge.training"
_SAMPLER = f"{_DATA}.samplers:MegatronPretrainingSampler"
_SETUP = f"{_TRAINING}.setup"

BRIDGE: Final = Feature(
    "following Megatron Bridge's loop",
    permanent={
        # A failed or paused rank keeps its connections, or its peers would report failures too.
        "_cleanup_after_pretrain_failure": lambda _: None,
        f"{_TRAINING}.initialize:compile_helpers": workarounds.compile_helpers,
        f"{_SETUP}:_load_checkpoint_from_path(model)": load_base_model,
    },
    hooks={
        Bridge: {VALIDATE: Bridge.validate, "setup(state)": Bridge.set_up},
        BridgeLoop: {
            "create_checkpoint_manager": BridgeLoop.create_manager,
            f"{_SETUP}:setup_optimizer": BridgeLoop.set_up_optimizer,
            # This is Bridge's first call after it has loaded a checkpoint, or would have.
            f"{_SETUP}:_update_model_config_funcs(model, optimizer)": BridgeLoop.model_built,
            "train(model, optimizer, train_data_iterator)": BridgeLoop.keep_time_limit,
            "train_step(optimizer)": BridgeLoop.keep_metrics,
            "evaluate": BridgeLoop.log_step_first,
            "save_checkpoint_and_time": BridgeLoop.log_step_first,
            "checkpoint_and_decide_exit": BridgeLoop.count_step,
        },
        BridgeLoads: {
            VALIDATE: BridgeLoads.validate,
            "_pretrain?": BridgeLoads.pretrain,
            "create_checkpoint_manager": BridgeLoads.create_manager,
            "_should_load_checkpoint": BridgeLoads.should_load,
            f"{_SETUP}:_load_checkpoint_from_path": BridgeLoads.load,
            f"{_SETUP}:maybe_load_dataloader_state": BridgeLoads.restore_data_loader,
        },
        FinishedData: {
            f"{_SAMPLER}.__init__(total_samples, consumed_samples)": FinishedData.create_sampler
        },
        LoggerHooks: {"setup(state)": LoggerHooks.set_up_bridge},
        MostRecent: {
            f"{_TRAINING}.checkpointing:cleanup_old_non_persistent_checkpoint"
            "(save_dir, leave_ckpt_num, max_iteration?)?": (MostRecent.delete_older)
        },
        Waits: {VALIDATE: Waits.read_bridge_config},
    },
    uses=(
        *in_module(f"{_TRAINING}.pretrain", "logger", "train(scheduler, pg_collection)"),
        *in_module(
            f"{_TRAINING}.checkpointing",
            "is_empty_async_queue",
            "maybe_finalize_async_save(blocking)",
        ),
    ),
    set_up=silence_errors,
)

BRIDGE_MIMO: Final = Feature(
    "following Megatron Bridge's MIMO loop",
    hooks={
        MimoLoop: {
            "setup(build_data_iterators_fn)": MimoLoop.set_up,
            "megatron.core.optimizer_param_scheduler:OptimizerParamScheduler.__init__": (
                MimoLoop.note_scheduler
            ),
            f"{SETUP_MIMO}:_update_megatron_mimo_model_config_funcs(model, optimizer)": (
                MimoLoop.note_model
            ),
            # This is the first call after the load of a checkpoint, or in its place.
            f"{_TRAINING}.state:GlobalState.initialize_async_checkpoint_worker": (
                MimoLoop.model_loaded
            ),
            f"{TRAIN_MIMO}:forward_backward_pipelining_without_interleaving": MimoLoop.run_schedule,
            "checkpoint_and_decide_exit": MimoLoop.stop_if_told,
        },
        BridgeLoads: {
            "create_checkpoint_manager": BridgeLoads.create_mimo_manager,
            f"{SETUP_MIMO}:is_hf_checkpoint_dir?": BridgeLoads.should_load,
        },
    },
    uses=(
        "train(schedulers, megatron_mimo_infra)",
        "save_checkpoint_and_time(module_name)",
        "megatron.core.rerun_state_machine:RerunDataIterator.advance",
        "megatron.core.timers:Timer._started",
        *in_module(
            f"{_TRAINING}.megatron_mimo_parallel_utils",
            "get_active_module_pg",
            "unwrap_megatron_mimo_model",
        ),
    ),
)

BRIDGE_FEWER_REPLICAS: Final = Feature(
    "running Bridge on fewer replicas",
    without=NEEDS_ALL_GPUS,
    hooks={
        FullJob: {
            VALIDATE: FullJob.validate,
            f"{_TRAINING}.config:ConfigContainer.get_data_parallel_size(world_size)": (
                FullJob.data_parallel_size
            ),
            f"{_TRAINING}.train:get_data_distribution_group": FullJob.counted_group,
            f"{_TRAINING}.eval:get_data_distribution_group": FullJob.counted_group,
            f"{_TRAINING}.utils.flop_utils:resolve_global_flops_runtime_stats"
            "(dp_group, data_parallel_size)": FullJob.count_flops,
            f"{_DATA}.loaders:build_pretraining_data_loader(data_parallel_rank, "
            "data_parallel_size, global_batch_size, micro_batch_size, dataloader_type)": (
                FullJob.build_loader
            ),
            f"{_DATA}.loaders:build_train_valid_test_data_loaders": FullJob.build_loaders,
            f"{_DATA}.batch_utils:prepare_finetuning_batch(num_microbatches)": FullJob.split_batch,
            f"{_TRAINING}.eval:prepare_finetuning_batch(num_microbatches)": (
                FullJob.split_evaluation_batch
            ),
            f"{_TRAINING}.train:_num_batches_read_on_skip(cfg)": FullJob.batches_to_skip,
        },
        Padding: {f"{_TRAINING}.eval:get_forward_backward_func": Padding.schedule},
    },
    uses=(Bridge.LOGGED_MICROBATCHES,),
)

BRIDGE_GUESTS: Final = Feature(
    "reduced TP on Bridge's loop",
    without=REDUCED_TP.without,
    hooks={
        PaddedModel: {VALIDATE: resize, f"{_SETUP}:set_jit_fusion_options?": PaddedModel.warm_up},
        LoopChanges: {f"{_TRAINING}.eval:get_forward_backward_func": LoopChanges.look_up_schedule},
        BridgeGuestLoop: {
            VALIDATE: BridgeGuestLoop.change_arguments,
            f"{_SETUP}:setup_optimizer(model)": BridgeGuestLoop.set_up,
            "_should_load_checkpoint": BridgeGuestLoop.should_load,
            "train(forward_step_func, model, train_data_iterator, pg_collection)": (
                BridgeGuestLoop.train
            ),
        },
    },
    uses=(
        f"{_SETUP}:finalize_model_grads",
        *in_module(
            f"{_TRAINING}.train",
            "P2PCommunicator",
            "_dummy_train_step(reads_batch_on_skip)",
            "_resolve_reads_batch_on_skip",
            "make_data_iterator_list",
            "prepare_forward_step_func",
        ),
    ),
)

BRIDGE_EXPORT: Final = Feature(
    "exporting through Bridge",
    without="The job trains, but `everstep export` may fail.",
    uses=(
        "megatron.bridge.models.conversion.auto_bridge:AutoBridge._model_bridge",
        "megatron.bridge.peft.dora_layers:ParallelLinearDoRAAdapter.weight_magnitude",
        "megatron.bridge.peft.lora:LoRA",
    ),
)
