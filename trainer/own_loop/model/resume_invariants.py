"""Resume invariants: the settings that determine the training result of a run.

A run may resume from a checkpoint with a different layout, on other machines and with other
timeouts, and its losses stay the same up to rounding. Changing a resume invariant would make it a
different run. Every model and training setting is an invariant unless this module exempts it, so a
new setting is never forgotten. Settings that a training stage can change have the values of the
first stage here, and `trainer.own_loop.config.changes` compares them step by step.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping
from typing import Any

from everstep.elastic.run_files.earlier_run import STAGES
from everstep.trainer.config.model import is_for_speed
from everstep.trainer.config.run import RunConfig
from everstep.trainer.own_loop.config.changes import STAGED, staged_settings
from everstep.trainer.own_loop.model.metadata import model_digest, model_metadata
from everstep.trainer.own_loop.model.revisions import (
    REVISION,
    has_fixed_microbatches,
    may_differ,
    revision_of,
)

Value = str | int | float | bool | None

_INDIFFERENT = frozenset(
    {
        "model.make_vocab_size_divisible_by",  # its effect is in model.vocab_size
        "model.padded_vocab_size",
        "model.check",
        "model.hf",  # the settings that it gives count
        "model.hf_config",
        "model.megatron",  # each of its fields counts
        "model.peak_flops",
        "model.provider",  # each field that it sets counts
        "model.recompute_granularity",
        "model.transformer_impl",
        "train.batch_tolerance",  # checkpoints say where the next step begins
        "train.gradient_bucket_bytes",
        "train.max_skipped_updates",
        "train.micro_batch_size",
        "train.reshard_chunk_bytes",
        "train.optimizer_mirrors",
        "train.shard_optimizer",
        "train.split_batch_by",
        "train.stages",  # stored next to these settings
        "train.tensorboard",
        "train.valid_every",
        "train.valid_samples",
        "train.steps",  # its effect on the learning rate is in train.decay_steps
        "train.wandb",
        "train.weights_digest_every",
    }
)

MEGATRON = "model.megatron"
LEAVE_OUT = "data.leave_out"
VOCABULARY = "model.vocab_size"
UNPADDED = "model.unpadded_vocab_size"
"""The key of the unpadded vocabulary size, stored only if the padding gets no probability."""
_LATER = (
    *("batch_ramp", "parameter_groups", "schedule_by_samples", "schedule_follows_ramp"),
    *("document_masking", "freeze"),
)
"""The `train` settings that later versions added. They count as unset in a run that lacks them."""
_DROPOUT = ("model.hidden_dropout", "model.attention_dropout")
_LOSS_SCALE = ("initial_loss_scale", "min_loss_scale", "loss_scale_window", "hysteresis")


def resume_invariants(config: RunConfig, corpus: str) -> dict[str, Value]:
    """Return the settings that determine the training result, by dotted name, defaults resolved.

    `corpus` is the fingerprint of the data (`trainer.own_loop.data.corpus`), which does not depend
    on its path. It is stored under ``data``. ``model.vocab_size`` is the padded vocabulary size.
    """
    model, train = config.model, config.train
    experts = model.num_moe_experts is not None
    sections = {"model": model.model_dump(mode="json"), "train": train.model_dump(mode="json")}
    sections["model"] |= {
        "num_query_groups": model.query_groups,
        "kv_channels": model.head_channels,
        "ffn_hidden_size": None if experts else model.ffn_size,
        "moe_ffn_hidden_size": model.expert_ffn_size if experts else None,
        "moe_router_topk": model.moe_router_topk if experts else None,
        "vocab_size": config.vocabulary,
    }
    if not model.is_plain:
        measured = model_metadata(config)
        fields = {
            name: str(value) for name, value in model.megatron.items() if not is_for_speed(name)
        }
        sections[MEGATRON] = fields | measured.settings
        sections["model"]["description"] = f"{measured.format}-{model_digest(measured)}"
    constant = train.last_learning_rate == train.learning_rate or train.lr_decay_style == "constant"
    sections["train"] |= {
        **{name: str(sections["train"][name] or "") or None for name in _LATER},
        "freeze": ", ".join(sorted(set(train.freeze))) or None,
        "revision": train.revision if train.revision == 1 or may_differ(config) else None,
        "fixed_microbatches": has_fixed_microbatches(config),
        "min_learning_rate": train.last_learning_rate,
        "no_weight_decay": ", ".join(sorted(set(train.no_weight_decay))),
        "lr_wsd_decay_steps": train.wsd_steps if train.lr_decay_style == "WSD" else None,
        # A constant learning rate does not depend on the length of the schedule.
        "decay_steps": None if constant else train.schedule_steps,
    }
    settings: dict[str, Value] = {"data": corpus}
    if config.softmax_rows < config.vocabulary:
        settings[UNPADDED] = config.softmax_rows
    if config.data.leave_out:
        settings[LEAVE_OUT] = ", ".join(map(str, sorted(set(config.data.leave_out))))
    for section, values in sections.items():
        for name, value in values.items():
            if (dotted := f"{section}.{name}") not in _INDIFFERENT:
                settings[dotted] = value
    return settings


def softmax_rows(settings: Mapping[str, Any]) -> int:
    """Return how many vocabulary rows a run's output softmax covered, from its stored settings.

    Any further rows of the embedding are padding that was never trained.
    """
    return int(settings.get(UNPADDED) or settings[VOCABULARY])


def stored_settings(config: RunConfig, corpus: str, sources: Mapping[str, str]) -> dict[str, Any]:
    """Return the settings that the journal and checkpoints store.

    These are the `resume_invariants` and the record of the training stages
    (`trainer.own_loop.model.stage_record`). `sources` has the fingerprints of the stages' data.
    """
    record = {"trained": staged_settings(config), "sources": dict(sources)}
    return {**resume_invariants(config, corpus), STAGES: record}


def changes(
    before: Mapping[str, Value], now: Mapping[str, Value]
) -> dict[str, tuple[Value, Value]]:
    """Return the settings that differ between a stored run and now, with old and new values.

    A setting that only one side has was added or removed in this version, and does not count,
    unless it is a megatron-core field. ``model.description`` is ignored, because it is only a
    digest of these fields and the tensors.
    """
    unset: dict[str, Value] = {name: None for name in (*before, *now) if name.startswith(MEGATRON)}
    unset |= {f"train.{name}": None for name in _LATER if "train.seed" in before}
    unset |= {name: 0.0 for name in _DROPOUT if "train.seed" in before}
    if VOCABULARY in before and UNPADDED in {*before, *now}:
        before, now = ({**settings, UNPADDED: softmax_rows(settings)} for settings in (before, now))
    revision = revision_of(before)
    before, now = {**unset, **before, REVISION: revision}, {**unset, **now}
    if not (revision and now.get(REVISION)):
        del before[REVISION]
    return {
        name: (value, now[name])
        for name, value in before.items()
        if name in now and now[name] != value and name != "model.description"
    }


def changes_within(
    before: Mapping[str, Any], now: Mapping[str, Any], steps: int, lag: int = 0
) -> dict[str, tuple[Value, Value]]:
    """Return the changed settings that would have affected the run's first `steps` steps.

    Settings that may vary between training stages are excluded. With `train.batch_tolerance`, a
    step may defer samples to the next step. `lag` is the amount deferred so far, in batches.
    """
    found, unused = changes(before, now), {*STAGED, STAGES}
    if LEAVE_OUT in found:
        old, new = ({*map(int, str(listed).split(","))} for listed in found[LEAVE_OUT])
        first = min(old ^ new)
        if first - sum(step < first for step in old) >= steps - lag:
            unused.add(LEAVE_OUT)
    if now.get("train.dtype") != "float16":
        unused.update(f"train.{name}" for name in _LOSS_SCALE)
    if not now.get("train.weight_decay"):
        unused.add("train.no_weight_decay")
    return {name: values for name, values in found.items() if name not in unused}


def settings_digest(settings: Mapping[str, Value]) -> str:
    """Return a digest of settings and their values, as 16 hexadecimal digits."""
    written = json.dumps(settings, sort_keys=True).encode()
    return hashlib.blake2b(written, digest_size=8).hexdigest()
