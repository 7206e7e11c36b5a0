"""What everstep uses of Megatron to follow its steps, saves and loads.

Within a feature, the hooks of a later class wrap those of an earlier one.
"""

from __future__ import annotations

from typing import Final

from everstep.trainer.megatron_loop.adapter import data_indexes, torch_names
from everstep.trainer.megatron_loop.adapter.hooks import Feature, enter_loop, watch_for_copies
from everstep.trainer.megatron_loop.adapter.names import in_module
from everstep.trainer.megatron_loop.adapter.steps import arguments, workarounds
from everstep.trainer.megatron_loop.adapter.steps.fault_points import FaultPoints
from everstep.trainer.megatron_loop.adapter.steps.finished_data import FinishedData
from everstep.trainer.megatron_loop.adapter.steps.hyperparameters import Hyperparameters
from everstep.trainer.megatron_loop.adapter.steps.loads import MegatronLoads
from everstep.trainer.megatron_loop.adapter.steps.loggers import LoggerHooks
from everstep.trainer.megatron_loop.adapter.steps.loop import MegatronLoop, TrainingLoop
from everstep.trainer.megatron_loop.adapter.steps.phases import Phases
from everstep.trainer.megatron_loop.adapter.steps.retention import MostRecent
from everstep.trainer.megatron_loop.adapter.steps.save_errors import SaveErrors
from everstep.trainer.megatron_loop.adapter.steps.save_queue import SaveQueue
from everstep.trainer.megatron_loop.adapter.steps.savers import QUEUES, SHARED, Savers
from everstep.trainer.megatron_loop.adapter.steps.schedules import ScheduleLookup
from everstep.trainer.megatron_loop.adapter.steps.skips import Skips
from everstep.trainer.megatron_loop.adapter.steps.waits import Waits

_DATASETS = "megatron.core.datasets"
_BUILDER = f"{_DATASETS}.blended_megatron_dataset_builder:BlendedMegatronDatasetBuilder"
_DDP = "megatron.core.distributed:DistributedDataParallel"
_ITERATOR = "megatron.core.rerun_state_machine:RerunDataIterator"
_OPTIMIZER = "megatron.core.optimizer.distrib_optimizer"
_SCHEDULER = "megatron.core.optimizer_param_scheduler:OptimizerParamScheduler"
_STRATEGIES = "megatron.core.dist_checkpointing.strategies"
_STRATEGY = f"{_STRATEGIES}.fully_parallel:FullyParallelSaveStrategyWrapper"
_WRITER = "torch.distributed.checkpoint.filesystem:FileSystemWriter"
SAMPLER: Final = "megatron.training.datasets.data_samplers:MegatronPretrainingSampler"
PARSE: Final = "megatron.training.arguments:parse_args"
VALIDATE: Final = "megatron.training.arguments:validate_args(args)"

STEPS: Final = Feature(
    "following the steps",
    permanent={PARSE: arguments.parse},
    hooks={
        Phases: {
            f"{_BUILDER}.build from 0.13 for phase_transition_iterations": Phases.build,
            "train": Phases.train,
        },
        Skips: {"train": Skips.train, "train_step": Skips.train_step},
        # An iteration must be recorded as logged before `TrainingLoop` has its snapshot taken.
        LoggerHooks: {
            "train": LoggerHooks.train,
            "save_checkpoint_and_time": LoggerHooks.save,
            "checkpoint_and_decide_exit": LoggerHooks.end_step,
        },
        TrainingLoop: {
            "build_train_valid_test_data_iterators": TrainingLoop.build_iterators,
            "train": TrainingLoop.train,
            "train_step(forward_backward_func?)": TrainingLoop.train_step,
            "dummy_train_step from 0.13 for iterations_to_skip": TrainingLoop.skip_step,
            "evaluate": TrainingLoop.evaluate,
            "save_checkpoint_and_time": TrainingLoop.save_checkpoint,
            "checkpoint_and_decide_exit": TrainingLoop.end_step,
            "torch.cuda:CUDAGraph.capture_begin": TrainingLoop.capture_graph,
        },
    },
    # What a script prepares in its wrapper belongs to the start, and a guest needs it too.
    inside=("train",),
    uses=(
        f"{_ITERATOR}.iterable",
        *in_module(
            "megatron.core.parallel_state",
            "get_context_parallel_rank",
            "get_data_parallel_group(with_context_parallel)",
            "get_expert_data_parallel_group",
            "get_expert_model_parallel_rank",
            "get_expert_tensor_parallel_rank",
            "get_pipeline_model_parallel_rank",
            "get_tensor_model_parallel_rank",
            "model_parallel_is_initialized",
        ),
    ),
    of_torch=torch_names.FOR_HOOKS,
)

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

HYPERPARAMETERS: Final = Feature(
    "changing hyperparameters",
    without="`everstep update` cannot change the job's command.",
    hooks={
        Hyperparameters: {
            f"{_SCHEDULER}.__init__": Hyperparameters.build,
            f"{_SCHEDULER}.load_state_dict": Hyperparameters.load,
        },
    },
    uses=("megatron.core.optimizer.optimizer:param_group_identifier_keys from 0.13",),
)

FINISHED_DATA: Final = Feature(
    "starting after the last sample",
    without="A failure during the job's last save may cost that checkpoint.",
    hooks={
        FinishedData: {
            f"{SAMPLER}.__init__(total_samples, consumed_samples) from 0.13": (
                FinishedData.create_sampler
            ),
        },
    },
)

TENSORBOARD: Final = Feature(
    "continuing TensorBoard's log",
    without="After a recovery, TensorBoard may show some iterations twice.",
    hooks={
        LoggerHooks: {
            "megatron.training.global_vars:_set_tensorboard_writer": LoggerHooks.set_writer
        },
    },
    uses=("megatron.training.global_vars:get_tensorboard_writer",),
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

SCHEDULE_LOOKUP: Final = Feature(
    "passing the schedule to a step",
    hooks={ScheduleLookup: {"train_step(forward_backward_func?)": ScheduleLookup.remove_argument}},
)

SCHEDULE_ARGUMENT: Final = Feature(
    "finding the schedule of a step",
    hooks={
        ScheduleLookup: {
            "train_step(forward_backward_func?)": ScheduleLookup.add_argument,
            "get_forward_backward_func or train_step(forward_backward_func)": (
                ScheduleLookup.look_up
            ),
        }
    },
)

SAVE_ERRORS: Final = Feature(
    "surviving failed saves",
    without=(
        "A failed save restarts the ranks, and Megatron's retention may delete the checkpoint "
        "that --ckpt-step names."
    ),
    hooks={
        SaveErrors: {
            "save_checkpoint_and_time": SaveErrors.save_and_time,
            "save_checkpoint": SaveErrors.save,
            "schedule_async_save(async_request)": SaveErrors.schedule,
            "compute_throughputs_and_append_to_progress_log from 0.13": SaveErrors.log_progress,
            # At these places, a write may be followed by a collective of only some ranks.
            "ensure_directory_exists": SaveErrors.make_directory,
            f"{_WRITER}.prepare_local_plan": SaveErrors.make_directory,
            "maybe_save_dataloader_state": SaveErrors.save_loader,
            f"{_STRATEGY}.apply_saving_parallelization": SaveErrors.after_meeting,
        }
    },
)

SAVE_QUEUE: Final = Feature(
    "a quick first save",
    without="The first save after a recovery waits for a new Python process.",
    hooks={
        SaveQueue: {
            f"{_STRATEGIES}.torch:TorchDistSaveShardedStrategy.save from 0.13": SaveQueue.save,
            f"{_STRATEGIES}.filesystem_async:get_write_results_queue?": SaveQueue.results_queue,
        }
    },
)

_OF_CALLERS = f"{_STRATEGIES}.async_utils", "nvidia_resiliency_ext.checkpointing.async_ckpt.core"
_CALLERS = [f"{module}:PersistentAsyncCaller" for module in _OF_CALLERS]
_FORKING_CALLERS = [f"{module}:TemporalAsyncCaller" for module in _OF_CALLERS]
_OF_SAVER = [prefix + name for prefix in ("", SHARED) for name in ("process", *QUEUES)]
SAVERS: Final = Feature(
    "replacing a dead saver",
    without="If the process that writes asynchronous saves dies or hangs, so does the job.",
    hooks={
        Savers: {"save_checkpoint": Savers.save}
        | {
            f"{caller}.{method}?": hook
            for caller in _CALLERS + _FORKING_CALLERS
            for method, hook in (
                ("schedule_async_call(async_req)", Savers.schedule),
                ("is_current_async_call_done(blocking)", Savers.is_done),
            )
        }
        | {f"{caller}.close?": Savers.close for caller in _CALLERS}
    },
    uses=tuple(
        f"{caller}.{name}?"
        for caller in _CALLERS
        for name in ("cur_item", "_worker_restart_callbacks", *_OF_SAVER)
    ),
)

FAULT_INJECTION: Final = Feature(
    "fault injection",
    without="Injected faults do not fire within steps.",
    hooks={
        FaultPoints: {
            "setup_model_and_optimizer": FaultPoints.set_up,
            "train_step(forward_backward_func?, optimizer)": FaultPoints.train_step,
            "evaluate(forward_step_func)": FaultPoints.evaluate,
            "save_checkpoint": FaultPoints.save,
            "maybe_save_dataloader_state": FaultPoints.before_tracker,
            "checkpoint_and_decide_exit": FaultPoints.end_step,
        }
    },
    of_torch=torch_names.FOR_FAULT_INJECTION,
)

HANG_DETECTION: Final = Feature(
    "hang detection",
    hooks={Waits: {f"{_ITERATOR}.__next__": Waits.read_microbatch, "train_step": Waits.train_step}},
)

STRAGGLER_DETECTION: Final = Feature(
    "straggler detection",
    without="Slow GPUs may go unnoticed.",
    uses=("megatron.core.transformer.dot_product_attention:DotProductAttention.forward",),
)

INDEX_BUILDERS: Final = (
    f"{_DATASETS}.blended_dataset:BlendedDataset._build_indices",
    f"{_DATASETS}.gpt_dataset:GPTDataset._build_document_sample_shuffle_indices",
    f"{_DATASETS}.masked_dataset:MaskedWordPieceDataset._build_sample_index from 0.13",
)
DATA_INDEXES: Final = Feature(
    "atomic data indexes",
    without="If rank 0 dies while it writes a data index, delete that file.",
    permanent={
        # This also covers the data sets of forks, if they name their files as Megatron does.
        "numpy:save(file)": data_indexes.save,
        **dict.fromkeys(INDEX_BUILDERS, data_indexes.build),
    },
)

_AS_STOCK = "Megatron behaves as under torchrun."
WORKAROUNDS: Final = (
    Feature(
        "the workaround for data set helpers",
        _AS_STOCK,
        permanent={f"{_DATASETS}.utils:compile_helpers": workarounds.compile_helpers},
        set_up=workarounds.find_dataset_helpers,
    ),
    Feature(
        "the workaround for Python 3.13",
        _AS_STOCK,
        uses=("megatron.core.safe_globals:SafeDCPUnpickler._SAFE_CLASSES from 0.21",),
        set_up=workarounds.allow_paths_in_checkpoints,
    ),
    Feature(
        "the workaround for torch's Adam",
        _AS_STOCK,
        permanent={
            f"{_OPTIMIZER}:DistributedOptimizer.state_dict": workarounds.adam_state_dict,
            f"{_OPTIMIZER}:DistributedOptimizer.load_state_dict": workarounds.load_adam,
        },
        uses=(f"{_OPTIMIZER}:HAVE_APEX_OR_TE",),
    ),
    Feature(
        "the workaround for --overlap-param-gather",
        _AS_STOCK,
        permanent={
            f"{_DDP}.enable_forward_pre_hook": workarounds.enable_parameter_gather,
            f"{_DDP}.disable_forward_pre_hook": workarounds.disable_parameter_gather,
        },
        uses=(f"{_DDP}.remove_forward_pre_hook_handles",),
    ),
)
