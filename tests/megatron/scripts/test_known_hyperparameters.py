"""Each setting of the installed Megatron's scheduler and optimizer is on one of everstep's lists.

A hyperparameter that is missing would let another experiment pass for the same run.
"""

from argparse import ArgumentParser
from dataclasses import fields

from everstep.elastic.config.command_line import field_name
from everstep.trainer.features.checkpoints.checkpointing.hyperparameters import _SCHEDULE_KEYS
from everstep.trainer.script.training_options import (
    is_hyperparameter,
    option_digests,
)

# These decide only speed, memory and logs, or where a resume takes the others from.
OTHERS = set(
    """
    override_opt_param_scheduler use_checkpoint_opt_param_scheduler
    use_distributed_optimizer use_layer_wise_distributed_optimizer layer_wise_param_layout
    overlap_param_gather overlap_param_gather_with_optimizer_step optimizer_cuda_graph
    reuse_grad_buf_for_mxfp8_param_ag store_param_remainders
    optimizer_cpu_offload optimizer_offload_fraction use_torch_optimizer_for_cpu_offload
    overlap_cpu_optimizer_d2h_h2d pin_cpu_grads pin_cpu_params
    log_num_zeros_in_grad timers barrier_with_L1_time config_logger_dir
    """.split()  # noqa: SIM905
)


def settings():
    from megatron.core.optimizer import OptimizerConfig
    from megatron.training.config import SchedulerConfig

    return {field.name for config in (OptimizerConfig, SchedulerConfig) for field in fields(config)}


def test_each_field_is_a_hyperparameter_or_known_not_to_be():
    unknown = {name for name in settings() if is_hyperparameter(name) == (name in OTHERS)}
    assert not unknown, "Add each to either training_options.py or OTHERS."


def test_a_hyperparameter_counts_in_each_spelling():
    from megatron.training.arguments import add_megatron_arguments

    actions = add_megatron_arguments(ArgumentParser())._actions
    flags = [flag for it in actions if is_hyperparameter(it.dest) for flag in it.option_strings]
    overrides = [f"optimizer.{name}" for name in settings() - OTHERS]
    compared = option_digests([f"{option}=1" for option in (*flags, *overrides)])
    missed = {
        name
        for name in map(field_name, (*flags, *overrides))
        if not (is_hyperparameter(name) and name in compared)
    }
    assert flags and not missed


def test_an_update_replaces_all_that_a_parameter_group_keeps_of_the_schedule():
    from megatron.core.optimizer_param_scheduler import ParamGroupOverride

    # Megatron tells its groups apart by the two others.
    assert {*ParamGroupOverride.__annotations__} == {*_SCHEDULE_KEYS, "wd_mult", "optimizer"}
