"""Opens the weights of a checkpoint, together with what is known of the job that trained them."""

from __future__ import annotations

import json
import re
import sys
from ast import literal_eval
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from math import prod
from pathlib import Path
from typing import Any, Final

from everstep.elastic.checkpoint.folder import read_manifest
from everstep.elastic.checkpoint.manifest import Manifest
from everstep.elastic.config.cluster import ParallelConfig
from everstep.ntp.layout.atoms import TensorSpec
from everstep.ntp.layout.model_metadata import ModelRefused
from everstep.trainer.config.bridged import BRIDGE_MODEL
from everstep.trainer.config.data import DataConfig
from everstep.trainer.config.file import load
from everstep.trainer.config.hf import model_of, positions_of
from everstep.trainer.config.model import SIZES, ModelConfig
from everstep.trainer.config.run import RunConfig
from everstep.trainer.config.script import ScriptConfig
from everstep.trainer.config.train import TrainConfig
from everstep.trainer.own_loop.config.changes import with_staged
from everstep.trainer.own_loop.model.metadata import model_metadata
from everstep.trainer.own_loop.model.resume_invariants import MEGATRON, VOCABULARY, softmax_rows
from everstep.trainer.own_loop.model.revisions import revised
from everstep.trainer.own_loop.model.stage_record import of_checkpoint, stage_of
from everstep.trainer.weights.bridge import bridged_config
from everstep.trainer.weights.find_checkpoint import CONFIG, FoundCheckpoint
from everstep.trainer.weights.hf_config import hf_config
from everstep.trainer.weights.hf_tokenizer import read_object
from everstep.trainer.weights.megatron_model import hf_config_of, read_run_config, saved_settings
from everstep.trainer.weights.megatron_tokenizer import Arguments, of_command_line, of_hf_tokenizer
from everstep.trainer.weights.sources import Saved, WeightSource
from everstep.trainer.weights.torch_dist import HF_CONFIG, TOKENIZER, Megatron

_OF_TENSORS: Final = re.compile("mtp_num_layers|columns_per_atom|moe_.*(aux_loss|balancing).*")
"""A pattern for the configuration fields that affect a checkpoint's tensors, but that no
config.json has."""
_USUAL_POSITIONS: Final = 2048
"""The context length that transformers assumes for a Llama whose config.json has none."""


@dataclass(frozen=True, slots=True)
class Weights:
    """The weights of a checkpoint, with the configuration of the job that trained them."""

    source: WeightSource
    specs: Sequence[TensorSpec]
    config: RunConfig
    arguments: Arguments
    """The arguments of the job's Megatron script, if it had one."""
    hf: dict[str, Any]
    """The model's config.json without token ids, if it was requested."""


def open_weights(place: FoundCheckpoint, *, as_hf: bool = False) -> Weights:
    """Open the weights of a checkpoint. Raises ValueError or OSError.

    Raises ModelRefused if the model must match a supported Hugging Face architecture, but matches
    none. It must match one with `as_hf`, or if no run directory describes the model.
    """
    print(f"Reading {place.folder}", file=sys.stderr)
    if place.is_megatrons:
        folder = Path(place.folder)
        return _of_pretrained(folder) if (folder / HF_CONFIG).exists() else _of_megatron(folder)
    manifest = read_manifest(place.folder)
    if absent := len(manifest.shard_names()) - len(manifest.present_shards):
        raise ModelRefused(
            f"{absent} of the shards of {place.folder} are on other nodes. Use a checkpoint in the "
            "run's checkpoint.location."
        )
    source = Saved(place.folder)
    job = _job_of(place, manifest)
    config = _in_stage(job or _bare_job(manifest), manifest)
    named = {}
    arguments = of_command_line(config.script.arguments)
    if config.model.provider == BRIDGE_MODEL:
        named = bridged_config(config) if as_hf else {}
    elif job is None or (as_hf and job.model.provider):
        # A script may have been edited, and may not run here. The checkpoint says what it built.
        fields = _stored_fields(manifest) | config.model.megatron
        named = _hf_config(fields, config, arguments, manifest, has_run=job is not None)
        _check_modules(place.run if job else None, manifest)
        model = model_of(named)
        kept = {name: value for name, value in fields.items() if _OF_TENSORS.fullmatch(name)}
        padded = {"padded_vocab_size": manifest.settings[VOCABULARY]}
        model = model.model_copy(update={"megatron": model.megatron | kept, **padded})
        config = config.model_copy(update={"model": model, "script": ScriptConfig()})
    elif as_hf:
        fields = config.model.as_megatron() | config.model.megatron
        named = _hf_config(fields, config, arguments, manifest, has_run=True)
    return Weights(source, fitting(config, source, place.folder), config, arguments, named)


def _job_of(place: FoundCheckpoint, manifest: Manifest) -> RunConfig | None:
    """Return the configuration of the run directory that contains a checkpoint.

    Returns None if there is no such directory, or if the checkpoint came from another job or model.
    """
    if place.run is None:
        return None
    config = load(place.run / CONFIG)
    is_its_own = place.folder.startswith(f"{config.checkpoint.under(place.run).location}/")
    own = config.model.model_dump(mode="json", exclude_none=True)
    # A training stage may change rotary_base, and padding may change vocab_size.
    names = own.keys() - {"rotary_base", "vocab_size"}
    is_same = all(manifest.settings.get(f"model.{name}") in (None, own[name]) for name in names)
    if not (is_its_own or (is_same and config.job == manifest.job)):
        return None
    # The config.yaml of an earlier version has no train.revision.
    return revised(config, [manifest.settings])


def _bare_job(manifest: Manifest) -> RunConfig:
    """Build a minimal job configuration from a checkpoint's data, batch and dtype settings.

    The configuration does not describe the model.
    """
    settings = manifest.settings
    trained = of_checkpoint(settings).trained
    data = {name: trained.get(f"data.{name}") for name in ("kind", "path", "blend")}
    sizes = ("global_batch_size", "seq_length", "dtype")
    train = {name: settings[f"train.{name}"] for name in sizes}
    return RunConfig.model_construct(
        model=ModelConfig(),
        data=DataConfig(**{"kind": "script"} | {k: v for k, v in data.items() if v}),
        train=TrainConfig(steps=manifest.step + 1, micro_batch_size=1, **train),
        parallel=ParallelConfig(),
    )


def _in_stage(config: RunConfig, manifest: Manifest) -> RunConfig:
    """Return `config` with the rotary base and sequence length in use at the checkpoint's step."""
    stage = stage_of(manifest, config)
    model = with_staged(config, of_checkpoint(manifest.settings).trained).model
    if stage.rotary_base is not None:
        base: dict[str, Any] = {"rotary_base": stage.rotary_base}
        is_field = model.num_layers is None or "rotary_base" in model.megatron
        model = model.model_copy(update={"megatron": model.megatron | base} if is_field else base)
    train = config.train.model_copy(update={"seq_length": stage.train.seq_length})
    staged = config.model_copy(update={"model": model, "train": train})
    # A table of learned positions keeps the length of the first stage.
    has_table = any("position_embeddings" in tensor.name for tensor in manifest.tensors)
    return config.model_copy(update={"model": model}) if has_table else staged


def _stored_fields(manifest: Manifest) -> dict[str, Any]:
    """Return the megatron-core fields of the model that a checkpoint's manifest records."""
    settings = manifest.settings
    if settings.get("model.num_layers"):
        own: dict[str, Any] = {
            name: value
            for name in ModelConfig.model_fields
            if (value := settings.get(f"model.{name}")) is not None
        }
        # The width of the dense layers of a model with experts is not among the settings.
        for tensor in manifest.tensors:
            if tensor.name.endswith("mlp.linear_fc2.weight"):
                own.setdefault("ffn_hidden_size", prod(tensor.shape) // own["hidden_size"])
        fields = ModelConfig(**own).as_megatron()
    else:
        # A provider's sizes are stored only where they differ from those of the smallest model.
        fields = dict.fromkeys((*SIZES, "num_query_groups", "kv_channels"), 1)
        fields["ffn_hidden_size"] = 4
    for name, text in settings.items():
        if name.startswith(f"{MEGATRON}."):
            fields[name.removeprefix(f"{MEGATRON}.")] = _value(text)
    return fields


def _value(text: str) -> Any:
    with suppress(ValueError, SyntaxError):
        return literal_eval(text)
    return text


def _hf_config(
    fields: Mapping[str, Any],
    config: RunConfig,
    arguments: Arguments,
    manifest: Manifest,
    *,
    has_run: bool,
) -> dict[str, Any]:
    """Return the model's config.json. Its vocabulary includes padding rows used in the softmax."""
    source = json.loads(config.model.hf_config or "{}")
    if str(positions := arguments.get("max_position_embeddings")).isdecimal():
        source["max_position_embeddings"] = int(str(positions))
    rows = {"vocab_size": softmax_rows(manifest.settings)}
    try:
        return hf_config({**fields, **rows}, config.train.seq_length, source)
    except ModelRefused as error:
        remedy = "Export it" if has_run else "Give its run directory, and export it"
        raise ModelRefused(f"{error} {remedy} with --to torch_dist.") from None


def _check_modules(run: Path | None, manifest: Manifest) -> None:
    """Reject a model with custom modules, whose computation cannot be told from its tensors."""
    if manifest.settings.get("model.num_layers"):
        return
    own = None
    with suppress(OSError, ValueError):
        own = run and json.loads((run / "model.json").read_bytes()).get("own_modules")
    if own:
        raise ModelRefused(
            f"The model has custom modules, which no config.json can describe: {', '.join(own)}. "
            "Export it with --to torch_dist."
        )
    if own is None:
        print(
            "WARNING: The layer spec of this script or provider was not recorded. The result is "
            "correct only if that spec had no custom modules.",
            file=sys.stderr,
        )


def _of_megatron(folder: Path) -> Weights:
    settings = saved_settings(folder)
    source = Megatron(folder)
    # Megatron's softmax includes the rows that pad the vocabulary, so they are kept.
    rows = source.shapes.get("embedding.word_embeddings.weight", (1,))[0]
    named = hf_config_of(settings, rows)
    dtype = "bfloat16" if settings.get("bf16") else "float16" if settings.get("fp16") else "float32"
    config = job_of_hf(named, dtype)
    # Bridge has no arguments, and the vocab_size in the model's section may be padded.
    section = read_run_config(folder / "run_config.yaml").get("tokenizer") or {}
    arguments = settings | {name: value for name, value in section.items() if value is not None}
    return Weights(source, fitting(config, source, str(folder)), config, arguments, named)


def _of_pretrained(folder: Path) -> Weights:
    """Open a checkpoint that was made of a Hugging Face model, and so has no arguments."""
    before = read_object(folder / HF_CONFIG)
    source = Megatron(folder)
    config = job_of_hf(before, before["dtype"])
    fields = config.model.as_megatron() | config.model.megatron
    named = hf_config(
        fields | {"vocab_size": config.model.vocab_size}, config.train.seq_length, before
    )
    tokenizer = folder.with_name(TOKENIZER)
    arguments = of_hf_tokenizer(str(tokenizer)) if tokenizer.exists() else {}
    return Weights(source, fitting(config, source, str(folder)), config, arguments, named)


def job_of_hf(named: Mapping[str, Any], dtype: str) -> RunConfig:
    """Build a minimal job configuration around the model of a config.json."""
    model = model_of(named)
    # The weights of multi-token prediction are neither imported nor exported.
    model.megatron.pop("mtp_num_layers", None)
    train: dict[str, Any] = {"seq_length": positions_of(named) or _USUAL_POSITIONS, "dtype": dtype}
    return RunConfig.model_construct(
        model=model,
        data=DataConfig(kind="script"),
        train=TrainConfig.model_construct(**train),
        parallel=ParallelConfig(),
    )


def fitting(config: RunConfig, source: WeightSource, folder: str) -> Sequence[TensorSpec]:
    """Return the tensors of a job's model. Raises ModelRefused unless `source` has just these."""
    specs = model_metadata(config).tensors
    for name, how in source.validation_errors(specs):
        raise ModelRefused(
            f"{folder} does not contain the model that its settings describe: {name} {how}."
        )
    return specs
