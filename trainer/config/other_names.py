"""The names that Megatron-LM and torchtitan have for everstep's settings.

Unlike `trainer.config.aliases`, these names are not accepted, because many differ in section, unit
or type. They serve the suggestions in error messages, and docs/own-loop/megatron-names.md.
"""

OTHER_NAMES: dict[str, tuple[str, ...]] = {
    "model.num_layers": ("n_layers",),
    "model.hidden_size": ("dim",),
    "model.num_attention_heads": ("n_heads",),
    "model.num_query_groups": ("n_kv_heads",),
    "model.num_moe_experts": ("num_experts",),
    "model.gated_linear_unit": ("swiglu",),
    "model.layernorm_epsilon": ("norm_epsilon", "norm_eps"),
    "model.rotary_base": ("rope_theta",),
    "model.recompute_granularity": ("activation_checkpoint.mode",),
    "parallel.tensor": ("tensor_model_parallel_size", "parallelism.tensor_parallel_degree"),
    "parallel.pipeline": ("pipeline_model_parallel_size", "parallelism.pipeline_parallel_degree"),
    "parallel.virtual_pipeline": ("virtual_pipeline_model_parallel_size",),
    "parallel.expert": ("expert_model_parallel_size", "parallelism.expert_parallel_degree"),
    "parallel.context": ("context_parallel_size", "parallelism.context_parallel_degree"),
    "parallel.replicas": ("data_parallel_size", "parallelism.data_parallel_replicate_degree"),
    "data.path": ("data_path", "training.dataset_path"),
    "data.valid": ("valid_data_path", "validation.dataset_path"),
    "data.cache": ("data_cache_path",),
    "train.steps": ("train_iters", "training.steps"),
    "train.micro_batch_size": ("training.local_batch_size",),
    "train.seq_length": ("training.seq_len",),
    "train.learning_rate": ("lr", "optimizer.lr"),
    "train.min_learning_rate": ("min_lr", "lr_scheduler.min_lr_factor"),
    "train.warmup_steps": ("lr_warmup_iters", "lr_scheduler.warmup_steps"),
    "train.decay_steps": ("lr_decay_iters",),
    "train.lr_wsd_decay_steps": ("lr_wsd_decay_iters", "lr_scheduler.decay_ratio"),
    "train.lr_decay_style": ("lr_scheduler.decay_type",),
    "train.adam_beta1": ("optimizer.beta1",),
    "train.adam_beta2": ("optimizer.beta2",),
    "train.adam_epsilon": ("adam_eps", "optimizer.eps"),
    "train.clip_grad": ("training.max_norm",),
    "train.dtype": ("bf16", "fp16", "training.mixed_precision_param"),
    "train.valid_every": ("validation.freq",),
    "train.valid_samples": ("eval_iters", "validation.steps"),
    "train.tensorboard": ("tensorboard_dir", "metrics.enable_tensorboard"),
    "train.wandb": ("wandb_project", "metrics.enable_wandb"),
    "checkpoint.location": ("save", "load", "checkpoint.folder"),
    "checkpoint.every_steps": ("save_interval", "checkpoint.interval"),
    "checkpoint.keep": ("checkpoint.keep_latest_k",),
    "checkpoint.from_step": ("ckpt_step", "checkpoint.load_step"),
}

DERIVED: dict[str, str] = dict.fromkeys(
    ("gradient_accumulation_steps", "num_microbatches"),
    "The number of gradient accumulation steps follows from train.global_batch_size, "
    "train.micro_batch_size and parallel.replicas. Set those instead.",
)
"""The advice for a user who sets a name whose value everstep derives from other settings."""
