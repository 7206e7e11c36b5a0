"""What everstep uses of Megatron to follow its steps.

Within a feature, the hooks of a later class wrap those of an earlier one.
"""

from __future__ import annotations

from typing import Final

from everstep.trainer.features.metrics.logging_hooks.writers import LoggerHooks
from everstep.trainer.features.steps.loop import TrainingLoop
from everstep.trainer.features.steps.phases import Phases
from everstep.trainer.features.steps.schedules import ScheduleLookup
from everstep.trainer.features.steps.skips import Skips
from everstep.trainer.hooks import arguments, torch_names
from everstep.trainer.hooks.arguments import PARSE
from everstep.trainer.hooks.hooks import Feature
from everstep.trainer.hooks.names import in_module

_BUILDER = "megatron.core.datasets.blended_megatron_dataset_builder:BlendedMegatronDatasetBuilder"
_ITERATOR = "megatron.core.rerun_state_machine:RerunDataIterator"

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
