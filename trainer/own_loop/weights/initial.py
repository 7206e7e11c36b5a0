"""Opens the weights that checkpoint.initial names, and checks them against the model."""

from __future__ import annotations

import re
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import msgspec

from everstep.elastic.checkpoint.folder import read_manifest
from everstep.ntp.layout.atoms import TensorSpec
from everstep.ntp.layout.model_metadata import ModelRefused
from everstep.trainer.config.bridged import BRIDGE_MODEL
from everstep.trainer.config.hf import model_of, text_model
from everstep.trainer.config.hub import optional_file
from everstep.trainer.config.run import RunConfig
from everstep.trainer.data.builder.tokenizers import Tokenizer, open_tokenizer
from everstep.trainer.data.errors import DataError
from everstep.trainer.data.record import SetRecord, read_record
from everstep.trainer.own_loop.data.samples import data_sets
from everstep.trainer.own_loop.model.metadata import model_metadata
from everstep.trainer.own_loop.model.stage_record import stage_of
from everstep.trainer.own_loop.weights.fitted import Fitted
from everstep.trainer.weights.find_checkpoint import pinned
from everstep.trainer.weights.hf_files import hf_initial
from everstep.trainer.weights.sources import HuggingFace, Saved, WeightSource

UNSEEN = (
    *("num_attention_heads", "num_query_groups", "activation_func", "layernorm_epsilon"),
    *("rotary_base", "rotary_percent"),
)
"""The model settings that cannot be inferred from the shapes of a model's tensors."""
_OF_TRAINING = re.compile("loss|balancing|update_rate|^mtp_|layer_freq")


def open_initial(config: RunConfig, specs: Sequence[TensorSpec]) -> Fitted:
    """Open the job's initial weights. Raises ModelRefused if they are unreadable or do not fit."""
    name = hf_initial(config)
    try:
        place = f"hf:{name}" if name else pinned(config.checkpoint.initial or "")
        source = _open(place, config, specs)
    except (OSError, ValueError) as error:
        has_kind = name or ":" in (config.checkpoint.initial or "")
        hint = "" if has_kind else "\nFor other weights, use hf:NAME or megatron:FOLDER."
        raise ModelRefused(f"checkpoint.initial: {error}{hint}") from None
    fitted = Fitted(source, config, specs)
    if isinstance(source, HuggingFace):
        _check_settings(config, source)
    elif isinstance(source, Saved) and "rotary_base" not in config.checkpoint.initial_may_differ:
        _check_rotary_base(config, place)
    return fitted


def _check_settings(config: RunConfig, source: HuggingFace) -> None:
    """Reject model settings that differ from the initial weights' despite equal tensor shapes."""
    model, allowed = config.model, config.checkpoint.initial_may_differ
    if model.hf_config or model.provider:
        return
    theirs = model_of(source.config)
    ours, wanted = (side.as_megatron() | side.megatron for side in (model, theirs))
    names = list(UNSEEN)
    if text_model(source.config)["model_type"] != "llama":
        names += [name for name in theirs.megatron if not _OF_TRAINING.search(name)]
    if unlike := [
        f"{name} is {wanted[name]} in the checkpoint, but {ours.get(name, 'not set')} in the model."
        for name in names
        if (ours.get(name) or None) != (wanted[name] or None) and name not in allowed
    ]:
        raise ModelRefused(
            f"checkpoint.initial: {' '.join(unlike)} Use model.hf to take the checkpoint's "
            "settings, or add these names to checkpoint.initial_may_differ."
        )


def _check_rotary_base(config: RunConfig, folder: str) -> None:
    """Raise ModelRefused if a checkpoint was trained with another rotary base than the model's.

    This checks only a rotary base that was set by one of the earlier run's `train.stages`.
    """
    stage = stage_of(read_manifest(folder), config)
    if stage.rotary_base is None:
        return
    ours = float(model_metadata(config).settings.get("rotary_base", config.model.rotary_base))
    if stage.rotary_base != ours:
        raise ModelRefused(
            f"checkpoint.initial: {folder} was trained with rotary_base {stage.rotary_base} in its "
            f"stage {stage.number}, but the model has {ours:.0f}. Set model.rotary_base to "
            f"{stage.rotary_base}, or add rotary_base to checkpoint.initial_may_differ."
        )


def inspect_weights(question: bytes) -> list[str]:
    """Check the initial weights on behalf of the launcher, and return the notes for the user."""
    text, specs = msgspec.json.decode(question, type=tuple[str, list[TensorSpec]])
    config = RunConfig.model_validate_json(text)
    notes = list(open_initial(config, specs).notes())
    check_tokenizer(config)
    return notes


def check_tokenizer(config: RunConfig) -> None:
    """Raise ModelRefused if the initial weights come with a different tokenizer than the data.

    One tokenizer may extend the other with added tokens. Weights without a tokenizer are assumed to
    use that of model.hf. The weights of another everstep run are not checked, because that run may
    have taken only its architecture from model.hf.
    """
    name, checkpoint = hf_initial(config), config.checkpoint
    is_foreign = name or (checkpoint.initial or "").startswith("megatron:")
    if not is_foreign or "tokenizer" in checkpoint.initial_may_differ:
        return
    prefixes = data_sets(config.data, config.train)
    records = {prefix: record for prefix in prefixes if (record := read_record(prefix))}
    is_text = config.data.kind.endswith("text")
    for model in filter(None, (name, config.model.hf)):
        if not (records or is_text) or not (file := optional_file(model, "tokenizer.json")):
            continue
        theirs = open_tokenizer(f"hf:{file}")
        own = f"hf:{model}", theirs.vocabulary, theirs.vocabulary_digest()
        others = [
            f"{prefix} was built with a different one, {record.tokenizer}, which has "
            f"{record.vocabulary}"
            for prefix, record in records.items()
            if not record.has_tokenizer(*own) and not _one_extends_other(record, theirs)
        ]
        if is_text and theirs.vocabulary != 256:
            others.append("the data is read as bytes, which have 256")
        if others:
            raise ModelRefused(
                f"checkpoint.initial: The tokenizer of {model} has {theirs.vocabulary} ids, but "
                f"{others[0]}. Build the data with `everstep data build --tokenizer hf:{model}`, "
                "or with a copy of that tokenizer that only adds tokens and that this machine can "
                "read. To skip this check, add tokenizer to checkpoint.initial_may_differ."
            )
        return


def _one_extends_other(record: SetRecord, theirs: Tokenizer) -> bool:
    """Return whether two tokenizers are equal, except for extra tokens at the end of one.

    `record` describes the data set's tokenizer, and `theirs` comes with the initial weights.
    """
    if record.vocabulary <= theirs.vocabulary:
        return theirs.vocabulary_digest(record.vocabulary) == record.vocabulary_digest
    with suppress(DataError):
        ours = open_tokenizer(record.tokenizer)
        is_unchanged = record.vocabulary_digest in (None, ours.vocabulary_digest())
        return (
            is_unchanged and ours.vocabulary_digest(theirs.vocabulary) == theirs.vocabulary_digest()
        )
    return False


def _open(initial: str, config: RunConfig, specs: Sequence[TensorSpec]) -> WeightSource:
    kind, _, name = initial.partition(":")
    if kind == "megatron":
        from everstep.trainer.weights.torch_dist import Megatron

        return Megatron(Path(name), config.model.vocab_size)
    if kind == "hf" and config.model.provider == BRIDGE_MODEL:
        from everstep.trainer.weights.bridge import Bridged

        return Bridged(name, config.model, specs)
    return HuggingFace(name, config.model) if kind == "hf" else Saved(initial)
