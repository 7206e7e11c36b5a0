"""The behavior that depends on `train.revision`, the version of everstep's training numerics.

A new run computes what Megatron would, or is rejected. Revision 1 differed from Megatron for some
settings, and gave probability to the padding of the vocabulary. A run that started at revision 1
keeps it, with these differences:

- A float16 overflow advances the schedule and Adam's step count.
- Inverse square root decay without warm-up starts at the first step, not the first sample.
- A warm-up or decay that ends within a step is rounded up to whole steps.
- With --train-iters and --step-batch-size-schedule, the schedule counts full batches, not steps.
- `aux_loss` uses the previous step's expert load, not the microbatch's.
- A script's MTP loss always behaves as with --mtp-normalize-loss-by-main-tokens.
- Except in Megatron scripts, the softmax includes the vocabulary's padding.

It also accepts three things that revision 2 rejects. `global_aux_loss` uses the previous step's
load, local layers ignore a right edge in --window-size, and dense ones skip --qk-l2-norm where
--no-rope-freq leaves out RoPE.
"""

from __future__ import annotations

from ast import literal_eval
from collections.abc import Iterable, Iterator, Mapping
from math import ceil
from typing import Any, Final

from everstep.trainer.config.run import RunConfig
from everstep.trainer.own_loop.model.metadata import model_metadata

REVISION: Final = "train.revision"
_LENGTHS: Final = {"warmup_steps", "decay_steps", "lr_wsd_decay_steps"}


def may_differ(config: RunConfig) -> bool:
    """Return whether this job's results may depend on the numerics version, `train.revision`.

    If they may, every node has to look up which version the run uses. All nodes call this function,
    so it must not need the model metadata.
    """
    model, train = config.model, config.train
    return bool(
        train.dtype == "float16"
        or train.schedule_by_samples
        or any((getattr(train, name) or 0) % 1 for name in _LENGTHS)
        or model.provider
        or _pads(config)
        or model.megatron.keys() & {"moe_aux_loss_coeff", "window_size", "mtp_num_layers"}
    )


def _pads(config: RunConfig) -> bool:
    return bool(config.model.make_vocab_size_divisible_by or config.model.padded_vocab_size)


def revision_of(settings: Mapping[str, Any]) -> int | None:
    """Return the numerics version (`train.revision`) in a run's stored settings.

    Returns None if the revision made no difference to that run.
    """
    return settings.get(REVISION, 1 if "train.seed" in settings else None)  # type: ignore[no-any-return]


def revised(config: RunConfig, stored: Iterable[Mapping[str, Any]]) -> RunConfig:
    """Return `config` with the numerics version (`train.revision`) of the run that it resumes.

    `stored` has the settings that this run stored, if any.
    """
    train, begun = config.train, [settings for settings in stored if "train.seed" in settings]
    # A run that stored no revision has never masked any padding.
    unstored = 1 if begun and _pads(config) else train.revision
    if not may_differ(config) or next(filter(None, map(revision_of, begun)), unstored) > 1:
        return config
    first = {name: ceil(length) for name in _LENGTHS if (length := getattr(train, name))}
    first |= {"revision": 1, "schedule_follows_ramp": False}
    return config.model_copy(update={"train": train.model_copy(update=first)})


def has_fixed_microbatches(config: RunConfig) -> bool:
    """Return the setting `train.fixed_microbatches`, or its default for this model if unset."""
    train = config.train
    if train.fixed_microbatches is not None or train.revision == 1 or config.model.is_plain:
        return bool(train.fixed_microbatches)
    fields = model_metadata(config).settings
    # Only a script masks tokens, which makes the weight of the MTP loss depend on the microbatch.
    weighs = "mtp_num_layers" in fields and "mtp_normalize_loss_by_main_tokens" not in fields
    return "aux_loss" in _balancing(fields) or bool(weighs and config.script.path)


def refusals(fields: Mapping[str, str], layers: str | None, is_megatrons: bool) -> Iterator[str]:
    """Yield an error for each model setting that everstep's loop rejects in a new run.

    `fields` has the model's megatron-core settings, and `layers` is model.transformer_impl.
    `is_megatrons` says whether the job was started from a Megatron command line.
    """
    found, is_local = {}, layers != "transformer_engine"
    if "global_aux_loss" in _balancing(fields):
        found["moe_router_load_balancing_type global_aux_loss"] = (
            "Megatron's loss depends on the number of replicas, so a failure would change it. Use "
            "aux_loss or seq_aux_loss"
        )
    # Transformer Engine ignores the right edge of a causal window, too.
    if literal_eval(fields.get("window_size", "0, 0"))[1] and is_local:
        found[f"window_size {fields['window_size']}"] = (
            "Attention is causal on everstep's loop, so it sees no later tokens. Set the second "
            "number to 0"
        )
    has_both = fields.keys() >= {"qk_l2_norm", "no_rope_freq"}
    if has_both and is_megatrons and is_local and "num_moe_experts" not in fields:
        found["qk_l2_norm with no_rope_freq"] = (
            "In a dense model with local layers, the layers without RoPE would lack the norm. Use "
            "Transformer Engine"
        )
    for what, why in found.items():
        yield (
            f"{what}: {why}. Megatron's loop (--loop megatron) supports this setting, and "
            f"--set {REVISION}=1 trains as earlier versions of everstep did."
        )


def _balancing(fields: Mapping[str, str]) -> set[str]:
    """Return the names of the MoE load balancing losses that have a nonzero coefficient."""
    kinds = fields.get("moe_router_load_balancing_type", "aux_loss")
    factors = literal_eval(fields.get("moe_aux_loss_coeff", "0"))
    if kinds.isidentifier():
        return {kinds} if factors and "num_moe_experts" in fields else set()
    return {kind for kind, factor in zip(literal_eval(kinds), factors, strict=True) if factor}
