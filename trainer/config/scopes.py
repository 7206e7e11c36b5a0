"""Declares which training loop each setting belongs to, and what replaces it under Megatron.

Validation, `everstep config` and the settings reference all ask `scope_of`, so they always agree.
"""

from __future__ import annotations

import re
from collections.abc import Container, Mapping
from dataclasses import dataclass
from enum import Enum, auto
from fnmatch import fnmatchcase
from functools import cache
from typing import Any, Final


class Kind(Enum):
    """The loops that use a setting, and who gives its value."""

    MEGATRON = auto()
    BOTH = auto()
    FROM_FLAGS = auto()
    """The user sets it on everstep's loop. On Megatron's, it follows from the script's flags."""
    EVERSTEP = auto()
    RECORDED = auto()
    """It records what `everstep megatron` found out about the script, for Megatron's loop."""


SETTABLE: Final = {
    "megatron": (Kind.MEGATRON, Kind.BOTH),
    "everstep": (Kind.BOTH, Kind.FROM_FLAGS, Kind.EVERSTEP),
}
"""The kinds of settings that are for the user to set, by the value of script.loop."""


@dataclass(frozen=True, slots=True)
class Scope:
    """Where a setting applies."""

    kind: Kind
    advice: str = ""
    """A sentence for a user of the other loop, such as the flag to use instead."""
    is_ignored: bool = False
    """Whether the other loop ignores the setting instead of rejecting it."""

    @property
    def rejected_by(self) -> str | None:
        """The loop that rejects a job which changes the setting's default, if there is one."""
        if self.is_ignored or self.kind in (Kind.BOTH, Kind.FROM_FLAGS):
            return None
        return "megatron" if self.kind is Kind.EVERSTEP else "everstep"

    @property
    def label(self) -> str:
        """The scope in words, followed by the advice."""
        where = {
            Kind.MEGATRON: "Only on Megatron's loop.",
            Kind.BOTH: "On both loops.",
            Kind.FROM_FLAGS: "Set it only on everstep's loop.",
            Kind.EVERSTEP: "Only on everstep's loop.",
            Kind.RECORDED: "Only on Megatron's loop, where everstep fills it in.",
        }[self.kind]
        return f"{where} {self.advice}".rstrip()


FROM_FLAGS: Final = {
    "parallel.tensor": "--tensor-model-parallel-size",
    "parallel.pipeline": "--pipeline-model-parallel-size",
    "parallel.replicas": "--nproc-per-node, --nnodes and cluster.spare_devices",
    "train.steps": "--train-iters or --train-samples",
    "train.global_batch_size": "--global-batch-size",
    "train.batch_ramp": "--step-batch-size-schedule",
    "train.micro_batch_size": "--micro-batch-size",
    "train.seq_length": "--seq-length",
    "train.dtype": "--bf16 or --fp16",
    "checkpoint.location": "--save and the working directory",
    "checkpoint.every_steps": "--save-interval",
    "megatron.context": "--context-parallel-size",
    "megatron.replicas_together": "the script's parallel sizes",
    "megatron.adjacent_replicas": "--use-tp-pp-dp-mapping",
    "megatron.virtual_stages": "the script's flags for virtual pipeline stages",
    "megatron.microbatch_group": "--microbatch-group-size-per-virtual-pipeline-stage",
    "megatron.modules": "the grids that the script builds",
    "megatron.why_not_fewer": "the script's flags",
    "megatron.why_no_snapshots": "the script's flags",
    "megatron.load": "--load, the flags that go with it, and the working directory",
}
"""The settings that are derived from the script's flags, each with its source."""

_FLAGS_INSTEAD: Final = {
    "parallel.virtual_pipeline": "--num-virtual-stages-per-pipeline-rank",
    "parallel.sequence_parallel": "--sequence-parallel",
    "parallel.context": "--context-parallel-size",
    "parallel.expert": "--expert-model-parallel-size",
    "model.num_layers": "--num-layers",
    "model.hidden_size": "--hidden-size",
    "model.num_attention_heads": "--num-attention-heads",
    "model.num_query_groups": "--group-query-attention and --num-query-groups",
    "model.kv_channels": "--kv-channels",
    "model.ffn_hidden_size": "--ffn-hidden-size",
    "model.num_moe_experts": "--num-experts",
    "model.moe_ffn_hidden_size": "--moe-ffn-hidden-size",
    "model.moe_router_topk": "--moe-router-topk",
    "model.vocab_size": "--vocab-size",
    "model.gated_linear_unit": "--swiglu",
    "model.activation": "--swiglu, --quick-geglu or --squared-relu",
    "model.add_bias_linear": "--disable-bias-linear to turn biases off",
    "model.normalization": "--normalization",
    "model.layernorm_epsilon": "--norm-epsilon",
    "model.qk_layernorm": "--qk-layernorm",
    "model.rotary_base": "--rotary-base",
    "model.rotary_percent": "--rotary-percent",
    "model.hidden_dropout": "--hidden-dropout",
    "model.attention_dropout": "--attention-dropout",
    "model.untie_embeddings_and_output_weights": "--untie-embeddings-and-output-weights",
    "model.make_vocab_size_divisible_by": "--make-vocab-size-divisible-by",
    "model.padded_vocab_size": "--padded-vocab-size",
    "model.recompute_granularity": "--recompute-granularity",
    "model.transformer_impl": "--transformer-impl",
    "model.init_method_std": "--init-method-std",
    "data.path": "--data-path",
    "data.blend": "--data-path with weights",
    "data.split": "--split",
    "data.valid": "--valid-data-path",
    "data.cache": "--data-cache-path",
    "train.document_masking": "--reset-attention-mask, --reset-position-ids and --eod-mask-loss",
    "train.stages": "`everstep update`, or --phase-transition-iterations for a new data blend",
    "train.valid_every": "--eval-interval",
    "train.valid_samples": "--eval-iters, which counts batches",
    "train.learning_rate": "--lr",
    "train.min_learning_rate": "--min-lr",
    "train.warmup_steps": "--lr-warmup-iters",
    "train.decay_steps": "--lr-decay-iters",
    "train.lr_decay_style": "--lr-decay-style",
    "train.lr_wsd_decay_steps": "--lr-wsd-decay-iters",
    "train.lr_wsd_decay_style": "--lr-wsd-decay-style",
    "train.parameter_groups": "--decoupled-lr for the input and output layers",
    "train.weight_decay": "--weight-decay",
    "train.adam_beta1": "--adam-beta1",
    "train.adam_beta2": "--adam-beta2",
    "train.adam_epsilon": "--adam-eps",
    "train.clip_grad": "--clip-grad",
    "train.seed": "--seed",
    "train.initial_loss_scale": "--initial-loss-scale",
    "train.min_loss_scale": "--min-loss-scale",
    "train.loss_scale_window": "--loss-scale-window",
    "train.hysteresis": "--hysteresis",
    "train.shard_optimizer": "--use-distributed-optimizer",
    "train.gradient_bucket_bytes": "--ddp-bucket-size, which counts parameters",
    "train.tensorboard": "--tensorboard-dir",
    "train.wandb": "--wandb-project",
    "checkpoint.initial": "--load or --pretrained-checkpoint",
    "checkpoint.initial_may_differ": "--dist-ckpt-strictness",
    "checkpoint.keep": "--save-retain-interval",
    "checkpoint.keep_every": "--save-retain-interval",
    "checkpoint.from_step": "`everstep rollback`",
    "checkpoint.read": "--ckpt-fully-parallel-load",
    "rerun.mode": "--rerun-mode",
    "sdc.every_steps": "--check-weight-hash-across-dp-replicas-interval",
}
"""The settings of everstep's loop for which Megatron has a flag."""

_OTHERS: Final = {
    # Released job files may have these on either loop, so neither rejects them.
    "script.fallback": Scope(Kind.MEGATRON, "everstep's loop ignores it.", is_ignored=True),
    **dict.fromkeys(
        ("script.calls_pretrain", "model.provider", "data.kind", "checkpoint.retry_after_failure"),
        Scope(Kind.EVERSTEP, "Megatron's loop ignores it.", is_ignored=True),
    ),
    "health.max_restarts": Scope(Kind.MEGATRON, "everstep's loop ignores it.", is_ignored=True),
    "cluster.share_gpus": Scope(Kind.EVERSTEP, "Each of Megatron's ranks needs its own GPU."),
    "cluster.snapshot_network": Scope(Kind.MEGATRON, "everstep's loop takes no snapshots."),
    "cluster.placement": Scope(Kind.EVERSTEP, "Megatron has its own order of ranks."),
    "parallel.min_replicas": Scope(Kind.BOTH),
    "parallel.max_replicas": Scope(Kind.BOTH),
    "parallel.*": Scope(Kind.EVERSTEP),
    **dict.fromkeys(
        ("script.module", "script.wrapper", "script.is_program", "script.numa_binding"),
        Scope(Kind.MEGATRON),
    ),
    "megatron.protection": Scope(Kind.MEGATRON),
    "megatron.resume_arguments": Scope(Kind.MEGATRON),
    "megatron.recovery": Scope(Kind.MEGATRON),
    "megatron.warm_up": Scope(Kind.MEGATRON),
    "megatron.snapshots": Scope(Kind.MEGATRON),
    "megatron.stateless_saves": Scope(Kind.MEGATRON),
    "megatron.max_snapshot_overhead": Scope(Kind.MEGATRON),
    "megatron.damaged_replicas": Scope(Kind.MEGATRON),
    "megatron.network_gbps": Scope(Kind.MEGATRON),
    "megatron.*": Scope(Kind.RECORDED),
    "model.peak_flops": Scope(Kind.BOTH),
    "model.*": Scope(Kind.EVERSTEP, "With Megatron, the script builds the model."),
    "data.leave_out": Scope(Kind.BOTH),
    "data.*": Scope(Kind.EVERSTEP, "With Megatron, the script builds the data sets."),
    "train.batch_tolerance": Scope(Kind.BOTH),
    "train.*": Scope(Kind.EVERSTEP),
    "checkpoint.every_seconds": Scope(Kind.BOTH),
    "checkpoint.grace_seconds": Scope(Kind.BOTH),
    "checkpoint.timeout_seconds": Scope(Kind.BOTH),
    "checkpoint.alarm_after": Scope(Kind.BOTH),
    "checkpoint.local.*": Scope(Kind.EVERSTEP, "Megatron's loop has snapshots in host memory."),
    "checkpoint.*": Scope(Kind.EVERSTEP, "Megatron writes and reads its own checkpoints."),
    "rerun.tolerance": Scope(Kind.EVERSTEP, "Megatron has its own reruns (`--rerun-mode`)."),
    "rerun.enabled": Scope(Kind.MEGATRON, "everstep's loop has `rerun.mode`."),
    "rerun.max_skips": Scope(Kind.MEGATRON),
    "slurm.requeue_to_grow": Scope(Kind.MEGATRON),
    "sdc.*": Scope(Kind.EVERSTEP),
    "health.silence_timeout_seconds": Scope(Kind.MEGATRON),
    "health.callback_timeout_seconds": Scope(Kind.EVERSTEP),
    "*": Scope(Kind.BOTH),
}
"""The scopes of all other settings, by name pattern. The first match applies."""


@cache
def scope_of(name: str) -> Scope:
    """Return the scope of the setting with this dotted name. A list's entries share the list's."""
    name = name.partition("[]")[0]
    if flags := _FLAGS_INSTEAD.get(name):
        return Scope(Kind.EVERSTEP, f"With Megatron, use {_as_code(flags)}.")
    if (source := FROM_FLAGS.get(name)) and not name.startswith("megatron."):
        return Scope(Kind.FROM_FLAGS, f"With Megatron, it follows from {_as_code(source)}.")
    return next(scope for pattern, scope in _OTHERS.items() if fnmatchcase(name, pattern))


def used_by_megatron(
    settings: Mapping[str, Any], keep: Container[str] = (), prefix: str = ""
) -> dict[str, Any]:
    """Return nested settings without those of everstep's loop, except for the names in `keep`."""
    used = {}
    for key, value in settings.items():
        name = f"{prefix}{key}"
        if not prefix and isinstance(value, dict):
            if section := used_by_megatron(value, keep, f"{name}."):
                used[key] = section
        elif name in keep or scope_of(name).kind is not Kind.EVERSTEP:
            used[key] = value
    return used


def _as_code(text: str) -> str:
    return re.sub(r"--[\w-]+", r"`\g<0>`", text)
