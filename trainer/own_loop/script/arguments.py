"""The treatment of each Megatron-LM argument and Megatron Bridge field on everstep's loop.

The first row of the table that matches a name applies. A name without a row is rejected, unless it
is a field of the model's configuration, which `trainer.own_loop.model.provider` checks. This module
does no I/O.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable
from enum import StrEnum
from fnmatch import fnmatchcase
from typing import Final

from everstep.ntp.layout.model_metadata import ModelRefused


class Fate(StrEnum):
    """How everstep's loop treats a Megatron argument, for example by ignoring or rejecting it."""

    TAKEN = "supported"
    OTHER = "differs"
    NONE = "ignored"
    REFUSED = "rejected"


TAKEN, OTHER, NONE, REFUSED = Fate
UNKNOWN: Final = "everstep's loop has no equivalent."
TABLE: Final = (
    (
        REFUSED,
        "enable_ft_package calc_ft_* ft_* inprocess_* adlr_*",
        "everstep detects failures and recovers by itself. Its timeouts are the health.* settings.",
    ),
    (REFUSED, "fault_injector_* error_injection_*", "Use --faults FILE to inject faults."),
    (
        REFUSED,
        "*fsdp* *_shards gtp_*",
        "Each replica stores all weights. Use --use-distributed-optimizer to shard the optimizer "
        "state.",
    ),
    (
        OTHER,
        "expert_model_parallel_size expert_tensor_parallel_size",
        "parallel.expert is set to the product of the EP size and the experts' TP size.",
    ),
    (
        OTHER,
        "context_parallel_size",
        "This sets parallel.context. The script sees whole sequences.",
    ),
    (
        REFUSED,
        "*context_parallel*",
        "Context parallelism always all-gathers the keys and values in one step.",
    ),
    (REFUSED, "muon_* sgd_* lion_*", "everstep's loop has only Adam, and not Muon, SGD or Lion."),
    (
        REFUSED,
        "optimizer_cpu_offload use_precision_aware_optimizer fp?_param_gather",
        "The optimizer state stays on the GPU in float32. Use --use-distributed-optimizer to save "
        "memory.",
    ),
    (
        REFUSED,
        "reset_attention_mask *inter_document_masking sft *varlen* sequence_packing_*",
        "Attention is causal over the whole sequence.",
    ),
    (REFUSED, "fim_*", "Fill-in-the-middle samples depend on which samples were read before."),
    (REFUSED, "iterations_to_skip", "Use data.skip_batches to skip batches."),
    (REFUSED, "ckpt_step", "Use checkpoint.from_step to resume from an earlier step."),
    (REFUSED, "use_checkpoint_args", "Give the model's arguments on the command line."),
    (
        REFUSED,
        "exit_interval exit_duration_in_mins",
        "SIGTERM saves a checkpoint and ends the job, so use `timeout 235m everstep ...`.",
    ),
    (REFUSED, "loss_scale", "Loss scaling is always dynamic. Use --initial-loss-scale."),
    (
        OTHER,
        "save",
        "Checkpoints are written in everstep's format. `everstep checkpoint export` converts them "
        "to Megatron's.",
    ),
    (
        OTHER,
        "load pretrained_checkpoint finetune",
        "Only the weights are loaded, at step 0, and only if --save has no checkpoint.",
    ),
    (
        OTHER,
        "use_distributed_optimizer",
        "This sets train.shard_optimizer, which also keeps a backup copy of each optimizer shard.",
    ),
    (OTHER, "eval_iters", "Every validation uses the same samples. The test set is not evaluated."),
    (
        OTHER,
        "tensorboard_dir",
        "TensorBoard logs are written to tensorboard/ in the run directory.",
    ),
    (
        OTHER,
        "wandb_*",
        "This sets train.wandb. Configure W&B with the WANDB_* environment variables.",
    ),
    (
        OTHER,
        "recompute_*",
        "The granularity `selective` recomputes core attention, and `full` recomputes every layer.",
    ),
    (
        OTHER,
        "moe_layer_recompute",
        "Only core attention is recomputed. Use --recompute-granularity full to recompute experts "
        "too.",
    ),
    (
        OTHER,
        "distribute_saved_activations",
        "Each TP rank keeps whole activations, unless --sequence-parallel is given.",
    ),
    (
        OTHER,
        "cp_comm_type *_cp_layout",
        "Keys and values are always all-gathered. The result is the same.",
    ),
    (
        OTHER,
        "moe_dispatch_*_dtype moe_combine_*_dtype moe_megakernel_* moe_*hybridep* "
        "moe_router_padding_* *_for_shared_expert",
        "Experts run on everstep's own kernels, in the model's dtype.",
    ),
    (OTHER, "fp8 fp4", "Experts and multi-token prediction layers compute in the model's dtype."),
    (
        OTHER,
        "batch_invariant_* disable_bf16_reduced_*",
        "everstep keeps torch's default kernels, which affects only rounding.",
    ),
    (
        OTHER,
        "deterministic_mode",
        "This sets rerun.tolerance to 0, so GPUs use deterministic kernels.",
    ),
    (OTHER, "overlap_p2p_comm", "This sets model.megatron.overlap_p2p_comm."),
    (OTHER, "seed", "The data order is the same as in Megatron, but the initial weights differ."),
    (
        OTHER,
        "decoder_*_pipeline_num_layers pipeline_model_parallel_layout account_for_*",
        "Layers are divided evenly among the pipeline stages.",
    ),
    (
        NONE,
        "tp_comm_* *cuda_graph* te_rng_tracker",
        "These features are bound to process groups, which a recovery replaces.",
    ),
    (
        NONE,
        "moe_token_dispatcher_type moe_*deepep* moe_flex_* moe_permute_fusion moe_router_fusion "
        "moe_shared_expert_overlap moe_router_dtype moe_per_layer_logging",
        "everstep routes tokens itself, in float32.",
    ),
    (
        NONE,
        "overlap_* align_* ddp_* bucket_size average_in_collective grad_reduce_in_* "
        "accumulate_allreduce_* distributed_* nccl_* use_sharp use_gloo_* local_rank "
        "*sharding_strategy "
        "use_tp_pp_dp_mapping microbatch_group_* defer_embedding_* wgrad_deferral_* delay_wgrad_*",
        "everstep creates the process groups, and overlaps a float32 gradient all-reduce with the "
        "backward pass.",
    ),
    (
        NONE,
        "*ckpt* async_* fully_parallel_* no_save_* no_load_* non_persistent_* replication* "
        "*_opt_param_scheduler exit_signal*",
        "everstep saves the full state asynchronously, and on SIGTERM. See the checkpoint.* "
        "settings.",
    ),
    (
        NONE,
        "rerun_mode check_for_* check_weight_* spiky_* result_rejected_*",
        "everstep checks for NaNs, loss spikes and silent data corruption itself. See the rerun.*, "
        "spike.* and sdc.* settings.",
    ),
    (
        NONE,
        "log_* logging_* timing_* tensorboard_* *one_logger* *straggler* otel_*",
        "`everstep status`, `everstep report` and steps.jsonl show the metrics of every step.",
    ),
    (NONE, "*profile*", "Use `everstep profile RUN_DIR` to record a trace of the running job."),
    (
        NONE,
        "num_workers pin_memory persistent_workers manual_gc* empty_unused_memory_level "
        "use_cpu_initialization init_model_with_meta_device *use_mcore_models use_flash_attn",
        "everstep prefetches data, builds the model and selects flash attention by itself.",
    ),
    (
        TAKEN,
        "train_iters train_samples micro_batch_size global_batch_size rampup_batch_size "
        "step_batch_size_schedule lr min_lr lr_* decoupled_*lr adam_* clip_grad "
        "weight_decay* start_weight_decay end_weight_decay "
        "optimizer *_loss_scale loss_scale_window hysteresis eval_interval save_interval "
        "save_retain_interval num_*_per_virtual_pipeline_stage num_virtual_stages_*",
        "These flags become settings of the job.",
    ),
    (
        TAKEN,
        "*data_path *data_args_path *cache_path split mock_data *seq_length *tokenizer* tiktoken_* "
        "*vocab_* merge_file special_tokens trust_remote_code eod_mask_loss reset_position_ids "
        "*dataloader* mmap_bin_files *dataset_builder* mid_level_* allow_ambiguous_pad_tokens",
        "The script builds its data sets with these flags.",
    ),
    (
        TAKEN,
        "group_query_attention num_experts swiglu squared_relu quick_geglu *position_embedding* "
        "*rope_* rotary_* yarn_* untie_* *_fusion no_persist_layer_norm heterogeneous_* spec "
        "hybrid_*_pattern enable_experimental",
        "The script builds its model with these flags, and with all fields of TransformerConfig.",
    ),
)
"""How everstep's loop treats Megatron's arguments. Each row has a treatment, the patterns of the
argument names that it applies to, and an explanation for users."""


def fate_of(name: str, of_model: Collection[str]) -> tuple[Fate, str]:
    """Return how everstep's loop treats a Megatron argument, and why.

    `of_model` has the field names of the model's configuration.
    """
    rows = (row for row in TABLE if any(fnmatchcase(name, pattern) for pattern in row[1].split()))
    fate, _, why = next(rows, (TAKEN if name in of_model else REFUSED, name, UNKNOWN))
    return fate, why


def judge(
    given: Iterable[str], of_model: Collection[str], spelt: Callable[[str], str], notes: list[str]
) -> list[str]:
    """Check which of a script's Megatron arguments are supported, and return the ignored ones.

    Appends to `notes` for each argument that is ignored or works differently. `spelt` formats a
    name as the user wrote it. Raises ModelRefused for unsupported arguments.
    """
    found: defaultdict[tuple[Fate, str], list[str]] = defaultdict(list)
    for name in given:
        found[fate_of(name, of_model)].append(name)
    refused = []
    remarks = []
    for (fate, why), names in found.items():
        listed, pronoun = ", ".join(map(spelt, names)), "it" if len(names) == 1 else "them"
        if fate is REFUSED:
            refused.append(f"{listed}: Not supported. Remove {pronoun}. {why}")
        elif fate is not TAKEN:
            remarks.append(f"{listed}: Ignored. {why}" if fate is NONE else f"{listed}: {why}")
    if refused:
        raise ModelRefused("\n".join(refused))
    notes += remarks
    return [name for (fate, _), names in found.items() if fate is NONE for name in names]
