"""What everstep uses of Megatron to save and load checkpoints."""

from __future__ import annotations

from typing import Final

from everstep.trainer.features.checkpoints.checkpointing.finished_data import FinishedData
from everstep.trainer.features.checkpoints.checkpointing.hyperparameters import Hyperparameters
from everstep.trainer.features.checkpoints.checkpointing.save_errors import SaveErrors
from everstep.trainer.features.checkpoints.checkpointing.save_queue import SaveQueue
from everstep.trainer.features.checkpoints.checkpointing.savers import QUEUES, SHARED, Savers
from everstep.trainer.hooks.hooks import Feature

_SAMPLER = "megatron.training.datasets.data_samplers:MegatronPretrainingSampler"
_SCHEDULER = "megatron.core.optimizer_param_scheduler:OptimizerParamScheduler"
_STRATEGIES = "megatron.core.dist_checkpointing.strategies"
_STRATEGY = f"{_STRATEGIES}.fully_parallel:FullyParallelSaveStrategyWrapper"
_WRITER = "torch.distributed.checkpoint.filesystem:FileSystemWriter"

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
            f"{_SAMPLER}.__init__(total_samples, consumed_samples) from 0.13": (
                FinishedData.create_sampler
            ),
        },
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
