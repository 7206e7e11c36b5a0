"""What becomes of each argument of Megatron-LM, or field of a Megatron Bridge configuration.

Pure. The first row that fits a name counts. A name without a row is refused, unless it is a field
of the model's configuration, which `trainer.model.provider` judges.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable
from enum import StrEnum
from fnmatch import fnmatchcase
from typing import Final

from everstep.ntp.layout.model_metadata import ModelRefused


class Fate(StrEnum):
    """What is done with an argument."""

    TAKEN = "taken"
    OTHER = "another meaning"
    NONE = "no meaning"
    REFUSED = "refused"


TAKEN, OTHER, NONE, REFUSED = Fate
UNKNOWN: Final = "everstep knows nothing that does the same; leave it out"
TABLE: Final = (
    (
        REFUSED,
        "enable_ft_package calc_ft_* ft_* inprocess_* adlr_*",
        "everstep finds failures and recovers by itself; health.* has its deadlines",
    ),
    (REFUSED, "fault_injector_* error_injection_*", "--faults FILE injects failures"),
    (
        REFUSED,
        "*fsdp* *_shards gtp_*",
        "each replica holds all weights; --use-distributed-optimizer divides the optimizer's state",
    ),
    (
        OTHER,
        "expert_model_parallel_size expert_tensor_parallel_size",
        "parallel.expert is their product",
    ),
    (OTHER, "context_parallel_size", "parallel.context; the script sees whole sequences"),
    (REFUSED, "*context_parallel*", "keys and values are gathered in one way, at once"),
    (REFUSED, "muon_* sgd_* lion_*", "everstep has Adam, and neither Muon, SGD nor Lion"),
    (
        REFUSED,
        "optimizer_cpu_offload use_precision_aware_optimizer fp?_param_gather",
        "the optimizer has float32 on the device; --use-distributed-optimizer saves memory",
    ),
    (
        REFUSED,
        "reset_attention_mask *inter_document_masking sft *varlen* sequence_packing_*",
        "attention is causal over whole sequences",
    ),
    (REFUSED, "fim_*", "its samples depend on which were read before"),
    (REFUSED, "iterations_to_skip", "data.leave_out leaves steps of the data out"),
    (REFUSED, "ckpt_step", "checkpoint.from_step goes back to a step"),
    (REFUSED, "use_checkpoint_args", "give the model's arguments on the command line"),
    (REFUSED, "exit_interval exit_duration_in_mins", "SIGTERM saves and ends a job: `timeout 4h`"),
    (REFUSED, "loss_scale", "the loss scale is dynamic: --initial-loss-scale"),
    (OTHER, "save", "has everstep's checkpoints; `everstep checkpoint export` writes Megatron's"),
    (
        OTHER,
        "load pretrained_checkpoint finetune",
        "weights for step 0, unless --save has a checkpoint",
    ),
    (OTHER, "use_distributed_optimizer", "train.shard_optimizer, with a mirror of each part"),
    (OTHER, "eval_iters", "the same samples each time; the test set is not evaluated"),
    (OTHER, "tensorboard_dir", "curves are in the folder tensorboard of the run"),
    (OTHER, "wandb_*", "train.wandb, as the variables WANDB_* say"),
    (OTHER, "recompute_*", "selective: the core of attention; full: every layer"),
    (
        OTHER,
        "moe_layer_recompute",
        "only core attention is recomputed; --recompute-granularity full also recomputes experts",
    ),
    (
        OTHER,
        "distribute_saved_activations",
        "each TP rank keeps whole activations, unless --sequence-parallel is given",
    ),
    (OTHER, "cp_comm_type *_cp_layout", "keys and values are all-gathered; the result is the same"),
    (
        OTHER,
        "moe_dispatch_*_dtype moe_combine_*_dtype moe_megakernel_* moe_*hybridep* "
        "moe_router_padding_* *_for_shared_expert",
        "experts run on everstep's own kernels, in the dtype of the model",
    ),
    (OTHER, "fp8 fp4", "experts and multi-token layers compute in the dtype of the model"),
    (
        OTHER,
        "batch_invariant_* disable_bf16_reduced_*",
        "torch's kernels are not switched, which only changes rounding",
    ),
    (OTHER, "deterministic_mode", "rerun.tolerance is 0, so GPUs use deterministic kernels"),
    (OTHER, "overlap_p2p_comm", "model.megatron.overlap_p2p_comm"),
    (OTHER, "seed", "orders the data as in Megatron; initial weights are drawn in another way"),
    (
        OTHER,
        "decoder_*_pipeline_num_layers pipeline_model_parallel_layout account_for_*",
        "layers are dealt evenly to the stages",
    ),
    (
        NONE,
        "tp_comm_* *cuda_graph* te_rng_tracker",
        "it would be bound to groups that a failure replaces",
    ),
    (
        NONE,
        "moe_token_dispatcher_type moe_*deepep* moe_flex_* moe_permute_fusion moe_router_fusion "
        "moe_shared_expert_overlap moe_router_dtype moe_per_layer_logging",
        "everstep routes tokens itself, in float32",
    ),
    (
        NONE,
        "overlap_* align_* ddp_* bucket_size average_in_collective grad_reduce_in_* "
        "accumulate_allreduce_* distributed_* nccl_* use_sharp use_gloo_* local_rank "
        "*sharding_strategy "
        "use_tp_pp_dp_mapping microbatch_group_* defer_embedding_* wgrad_deferral_* delay_wgrad_*",
        "everstep makes the groups, and sums gradients in float32 beside the backward pass",
    ),
    (
        NONE,
        "*ckpt* async_* fully_parallel_* no_save_* no_load_* non_persistent_* replication* "
        "*_opt_param_scheduler exit_signal*",
        "everstep saves all state beside training, and on SIGTERM; see checkpoint.*",
    ),
    (
        NONE,
        "rerun_mode check_for_* check_weight_* spiky_* result_rejected_*",
        "everstep checks the numbers; see rerun.*, spike.* and sdc.*",
    ),
    (
        NONE,
        "log_* logging_* timing_* tensorboard_* *one_logger* *straggler* otel_*",
        "`everstep status`, `report` and steps.jsonl have the figures of every step",
    ),
    (NONE, "*profile*", "`everstep profile RUN_DIR` records a trace of the running job"),
    (
        NONE,
        "num_workers pin_memory persistent_workers manual_gc* empty_unused_memory_level "
        "use_cpu_initialization init_model_with_meta_device *use_mcore_models use_flash_attn",
        "everstep reads ahead, builds the model and takes flash attention by itself",
    ),
    (
        TAKEN,
        "train_iters train_samples micro_batch_size global_batch_size rampup_batch_size "
        "step_batch_size_schedule lr min_lr lr_* decoupled_*lr adam_* clip_grad "
        "weight_decay* start_weight_decay end_weight_decay "
        "optimizer *_loss_scale loss_scale_window hysteresis eval_interval save_interval "
        "save_retain_interval num_*_per_virtual_pipeline_stage num_virtual_stages_*",
        "settings of the job",
    ),
    (
        TAKEN,
        "*data_path *data_args_path *cache_path split mock_data *seq_length *tokenizer* tiktoken_* "
        "*vocab_* merge_file special_tokens trust_remote_code eod_mask_loss reset_position_ids "
        "*dataloader* mmap_bin_files *dataset_builder* mid_level_* allow_ambiguous_pad_tokens",
        "the script makes its data sets with them",
    ),
    (
        TAKEN,
        "group_query_attention num_experts swiglu squared_relu quick_geglu *position_embedding* "
        "*rope_* rotary_* yarn_* untie_* *_fusion no_persist_layer_norm heterogeneous_* spec "
        "hybrid_*_pattern enable_experimental",
        "the script makes its model with them, as with all fields of TransformerConfig",
    ),
)
"""Fate, patterns of names, and what stands for it here."""


def fate_of(name: str, of_model: Collection[str]) -> tuple[Fate, str]:
    """What is done with an argument, and why. `of_model` are the model's fields."""
    rows = (row for row in TABLE if any(fnmatchcase(name, each) for each in row[1].split()))
    fate, _, why = next(rows, (TAKEN if name in of_model else REFUSED, name, UNKNOWN))
    return fate, why


def judge(
    given: Iterable[str], of_model: Collection[str], spelt: Callable[[str], str], notes: list[str]
) -> list[str]:
    """Add notes on the `given` names; returns those without a meaning. Raises ModelRefused."""
    found: defaultdict[tuple[Fate, str], list[str]] = defaultdict(list)
    for name in given:
        found[fate_of(name, of_model)].append(name)
    said = [(fate, ", ".join(map(spelt, names)), why) for (fate, why), names in found.items()]
    if refused := [
        f"{names}: cannot be kept: {why}" for fate, names, why in said if fate is REFUSED
    ]:
        raise ModelRefused("\n".join(refused))
    notes += [f"{names}: {fate}: {why}" for fate, names, why in said if fate is not TAKEN]
    return [name for (fate, _), names in found.items() if fate is NONE for name in names]
