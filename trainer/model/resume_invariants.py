"""The settings that change the mathematics of a run.

A run may go on from a checkpoint of another layout, on other machines, with other deadlines: its
losses stay the same but for rounding. With another value of one of these settings it would be
another run. A setting of the model or of the training counts unless it is named here as one that
does not, so a new one is never forgotten. Those that a training stage can set have the values of
the first stage here, and `trainer.config.changes` compares them step by step.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping
from typing import Any

from everstep.elastic.run_files.earlier_run import STAGES
from everstep.trainer.config.changes import STAGED, staged_settings
from everstep.trainer.config.model import is_for_speed
from everstep.trainer.config.run import RunConfig
from everstep.trainer.model.metadata import model_digest, model_metadata
from everstep.trainer.model.revisions import (
    REVISION,
    has_fixed_microbatches,
    may_differ,
    revision_of,
)

Value = str | int | float | bool | None

_INDIFFERENT = frozenset(
    {
        "model.make_vocab_size_divisible_by",  # what it leads to is in model.vocab_size
        "model.padded_vocab_size",
        "model.check",
        "model.hf",  # the settings that it gives count
        "model.hf_config",
        "model.megatron",  # each of its fields counts
        "model.peak_flops",
        "model.provider",  # as does each that it sets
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
        "train.stages",  # stored beside these settings
        "train.tensorboard",
        "train.valid_every",
        "train.valid_samples",
        "train.steps",  # what the learning rate makes of it is in train.decay_steps
        "train.wandb",
        "train.weights_digest_every",
    }
)

MEGATRON = "model.megatron"
LEAVE_OUT = "data.leave_out"
VOCABULARY = "model.vocab_size"
UNPADDED = "model.unpadded_vocab_size"
"""Stored only by a run whose vocabulary has padding that gets no probability."""
_LATER = (
    *("batch_ramp", "parameter_groups", "schedule_by_samples", "schedule_follows_ramp"),
    *("document_masking", "freeze"),
)
"""Settings that a run does not have if it does not name them."""
_DROPOUT = ("model.hidden_dropout", "model.attention_dropout")
_LOSS_SCALE = ("initial_loss_scale", "min_loss_scale", "loss_scale_window", "hysteresis")


def resume_invariants(config: RunConfig, corpus: str) -> dict[str, Value]:
    """The settings that change the mathematics, by their dotted names, with defaults resolved.

    `corpus` is the fingerprint of the data (`trainer.data.corpus`), which may lie anywhere; it is
    the value of ``data``. ``model.vocab_size`` is that of the padded vocabulary.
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
            name: str(each) for name, each in model.megatron.items() if not is_for_speed(name)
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
        # A rate that never falls needs no length of its schedule.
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
    """How many rows of the vocabulary took part in the softmax of a run that stored `settings`.
    These are the first ones; the others are padding that was never trained."""
    return int(settings.get(UNPADDED) or settings[VOCABULARY])


def stored_settings(config: RunConfig, corpus: str, sources: Mapping[str, str]) -> dict[str, Any]:
    """What the journal and checkpoints store: the `resume_invariants`, and the record of the stages
    (`trainer.model.stage_record`), whose data have the fingerprints `sources`."""
    record = {"trained": staged_settings(config), "sources": dict(sources)}
    return {**resume_invariants(config, corpus), STAGES: record}


def changes(
    before: Mapping[str, Value], now: Mapping[str, Value]
) -> dict[str, tuple[Value, Value]]:
    """The settings that differ, with both values.

    One that only one side has is new, or gone, in this version, and is no difference; but for
    fields of megatron-core. The description only names what these and the tensors say.
    """
    unset: dict[str, Value] = {name: None for name in (*before, *now) if name.startswith(MEGATRON)}
    unset |= {f"train.{name}": None for name in _LATER if "train.seed" in before}
    unset |= {name: 0.0 for name in _DROPOUT if "train.seed" in before}
    if VOCABULARY in before and UNPADDED in {*before, *now}:
        before, now = ({**each, UNPADDED: softmax_rows(each)} for each in (before, now))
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
    """Those `changes` that no stage can make, and with which the first `steps` would have differed.

    With `train.batch_tolerance`, these steps have used up `lag` batches of the data fewer.
    """
    found, unused = changes(before, now), {*STAGED, STAGES}
    if LEAVE_OUT in found:
        old, new = ({*map(int, str(each).split(","))} for each in found[LEAVE_OUT])
        first = min(old ^ new)
        if first - sum(each < first for each in old) >= steps - lag:
            unused.add(LEAVE_OUT)
    if now.get("train.dtype") != "float16":
        unused.update(f"train.{name}" for name in _LOSS_SCALE)
    if not now.get("train.weight_decay"):
        unused.add("train.no_weight_decay")
    return {name: values for name, values in found.items() if name not in unused}


def settings_digest(settings: Mapping[str, Value]) -> str:
    """A digest of settings and their values, as 16 hexadecimal digits."""
    written = json.dumps(settings, sort_keys=True).encode()
    return hashlib.blake2b(written, digest_size=8).hexdigest()
