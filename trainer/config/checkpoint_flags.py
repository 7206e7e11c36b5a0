"""How everstep treats each flag of Megatron and Bridge that loads, saves, exits or evaluates.

Flags have the names of their fields. A test fails if either library has one that `FLAGS` lacks.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from enum import Enum, auto
from typing import Any, Final

from everstep.elastic.checkpoint.last_load import LoadFlags
from everstep.trainer.config.megatron import LoadConfig, is_same_folder


class Treatment(Enum):
    """What everstep does about a flag."""

    SELECTS = auto()
    """It chooses the checkpoint to start from. A change is carried out once."""
    RESETS = auto()
    """It leaves a part of that checkpoint unloaded. A change is carried out once."""
    TRAINS_NOTHING = auto()
    """The job loads as its flags say, and leaves --save and that run's directory alone."""
    FIXED = auto()
    """A change is refused, because it needs a new run."""
    OVERRULED = auto()
    """It would defeat recovery, so everstep overrules it, and says so at every start."""
    PASSED_ON = auto()
    """Megatron applies it as given, at every start and in every recovery."""


FLAGS: Final = {
    Treatment.SELECTS: """
        load ckpt_step finetune pretrained_checkpoint override_ckpt_iteration moe_use_upcycling
    """,
    Treatment.RESETS: "no_load_optim no_load_rng load_main_params_from_ckpt",
    Treatment.TRAINS_NOTHING: "skip_train ckpt_convert_format",
    Treatment.FIXED: "save",
    Treatment.OVERRULED: """
        no_save_optim no_save_rng
        exit_signal exit_signal_handler exit_signal_handler_for_dataloader
        exit_signal_handler_for_training
        non_persistent_local_ckpt_dir non_persistent_local_ckpt_algo
        replication replication_jump replication_factor
    """,
    Treatment.PASSED_ON: """
        train_iters train_samples exit_interval exit_duration_in_mins exit_on_missing_checkpoint

        override_opt_param_scheduler use_checkpoint_opt_param_scheduler use_checkpoint_args
        use_mp_args_from_checkpoint_args use_tokenizer_model_from_checkpoint_args

        save_interval save_retain_interval most_recent_k
        non_persistent_ckpt_type non_persistent_save_interval non_persistent_global_ckpt_dir

        save_params_interval save_activations_interval save_tokens_per_expert_interval
        save_wgrads_interval save_dgrads_interval save_tokenizer_assets also_save_hf_checkpoint
        hf_source_path hf_trust_remote_code hf_distributed_save hf_save_every_n_ranks

        ckpt_format auto_detect_ckpt_format use_dist_ckpt_deprecated dist_ckpt_format_deprecated
        ckpt_convert_save ckpt_convert_update_legacy_dist_opt_format dist_ckpt_save_pre_mcore_014
        dist_ckpt_optim_fully_reshardable distrib_optim_fully_reshardable_mem_efficient
        ckpt_drop_redundant_extra_state save_rng_state_per_dp_rank custom_manager_class
        dist_ckpt_strictness strict_fsdp_dtensor_load ckpt_load_validate_sharding_integrity
        verify_integrity stream_ckpt_dequant

        async_save async_strategy use_persistent_ckpt_worker async_ckpt_cpu_priority
        async_ckpt_io_priority async_ckpt_use_cpu_shm async_write_results_mp_mode dist_ckpt_workers
        storage_writers_per_rank stage_precision_aware_optimizer_state_on_cpu
        ckpt_assume_constant_structure ckpt_pg_tensors_cache_path ckpt_pg_tensors_cache_create

        fully_parallel_save ckpt_fully_parallel_save ckpt_fully_parallel_save_deprecated
        ckpt_fully_parallel_save_process_group fully_parallel_load ckpt_fully_parallel_load
        ckpt_fully_parallel_load_exchange_algo ckpt_fully_parallel_load_per_rank_objects
        ckpt_fully_parallel_load_process_group

        eval_iters eval_interval start_eval_at_iter eval_global_batch_size eval_micro_batch_size
        test_mode full_validation multiple_validation_sets validation_set_names
        eval_empty_cuda_cache
    """,
}
"""Where Megatron-LM has `no_load_optim` and the like, Bridge sets `load_optim` to False."""

TRAINS_NOTHING: Final = "the command only evaluates or converts a checkpoint"
"""The `megatron.why_not.snapshots` of such a command."""
ENDS_EARLY: Final = "the script ended without calling pretrain"
"""The beginning of `megatron.why_not.hooks` for a script that exits with 0, as on a stop file."""
SAVE: Final = "SAVE"
"""Stands for a --load that is the run's --save, which may be moved or have several names."""


def options(treatment: Treatment) -> list[str]:
    """Return the flags with this treatment, as they are spelled on a command line."""
    return [f"--{name.replace('_', '-')}" for name in FLAGS[treatment].split()]


def given(treatment: Treatment, values: Mapping[str, Any]) -> list[str]:
    """Return those of the `options` that are switched on in a script's parsed flags."""

    def is_on(name: str) -> bool:
        is_negated = name.startswith("no_") and values.get(name.removeprefix("no_")) is False
        return is_negated or bool(values.get(name))

    names = zip(FLAGS[treatment].split(), options(treatment), strict=True)
    return [option for name, option in names if is_on(name)]


def trains_nothing(values: Mapping[str, Any]) -> bool:
    """Return whether a script with these parsed flags never enters the training loop."""
    # RL collects its rollouts in that loop, even with --skip-train.
    return bool(given(Treatment.TRAINS_NOTHING, values)) and not values.get("perform_rl_step")


def just_resumes(flags: LoadFlags) -> bool:
    """Return whether torchrun would continue from the newest checkpoint in --save."""
    chooses = flags.keys() & {"--ckpt-step", "--finetune", "--override-ckpt-iteration"}
    return flags.get("--load") == SAVE and not chooses


def load_flags(load: LoadConfig, save: str, arguments: Sequence[str]) -> LoadFlags:
    """Return a job's flags that select or reset, in the form in which two starts compare them."""
    flags: dict[str, bool | int | str | None] = {
        "--load": SAVE if is_same_folder(load.folder, save) else load.folder,
        "--ckpt-step": load.step,
        "--finetune": load.finetune or None,
        "--pretrained-checkpoint": load.pretrained,
        "--override-ckpt-iteration": load.iteration,
    }
    for option in options(Treatment.RESETS):
        # Older job files have these only among the script's arguments.
        if option in load.resets or option in arguments:
            flags[option] = True
    return {option: value for option, value in flags.items() if value is not None}
