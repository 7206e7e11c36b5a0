"""Opens a Megatron checkpoint as a model of a Hugging Face family."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch

from everstep.trainer.tools.weights.families.table import FAMILIES
from everstep.trainer.tools.weights.hf_config import hf_config
from everstep.trainer.tools.weights.hf_fields import fields_of
from everstep.trainer.tools.weights.hf_tensors import EMBEDDING, Weight, check_shapes, weights_of
from everstep.trainer.tools.weights.hf_tokenizer import read_object
from everstep.trainer.tools.weights.megatron_model import (
    hf_config_of,
    read_run_config,
    saved_by_bridge,
    saved_settings,
)
from everstep.trainer.tools.weights.megatron_tokenizer import Arguments, of_hf_tokenizer
from everstep.trainer.tools.weights.torch_dist import HF_CONFIG, TOKENIZER, TorchDistReader


@dataclass(frozen=True, slots=True)
class Trained:
    """The model in a Megatron checkpoint."""

    reader: TorchDistReader
    weights: Sequence[Weight]
    config: dict[str, Any]
    """Its config.json, without token ids and dtype."""
    dtype: str
    length: int
    """The longest sequence that it was made for."""
    arguments: Arguments
    """The arguments of the script that saved it, which name the tokenizer and the data."""

    def hf_tensors(self, weights: Iterable[Weight], dtype: torch.dtype) -> dict[str, torch.Tensor]:
        """Read some of the model's `weights` as Hugging Face's tensors."""
        tensors = dict[str, torch.Tensor]()
        for weight in weights:
            tensors |= weight.split(self.reader.read(weight.name), dtype)
        return tensors


def open_trained(folder: Path) -> Trained:
    """Open one iteration's checkpoint. Raises ValueError, also if no family matches, or OSError."""
    print(f"Reading {folder}", file=sys.stderr)
    reader = TorchDistReader(folder)
    if (folder / HF_CONFIG).exists():
        config, dtype, arguments = _as_imported(folder)
    else:
        # Megatron's softmax includes the rows that pad the vocabulary, so they are kept.
        config, dtype, arguments = _as_saved(folder, reader.shapes.get(EMBEDDING, (1,))[0])
    fields = fields_of(config)
    weights = [*weights_of(FAMILIES[config["model_type"]], fields, {})]
    stored = reader.shapes
    # Bridge exports multi-token prediction itself, so its checkpoint must be refused here.
    if any(name.startswith("mtp.") for name in stored) and not saved_by_bridge(folder):
        print("Leaving out the tensors of multi-token prediction.", file=sys.stderr)
        stored = {name: shape for name, shape in stored.items() if not name.startswith("mtp.")}
    check_shapes(folder, {weight.name: weight.shape for weight in weights}, stored)
    return Trained(reader, weights, config, dtype, fields["max_sequence_length"], arguments)


def _as_saved(folder: Path, vocabulary: int) -> tuple[dict[str, Any], str, Arguments]:
    settings = saved_settings(folder)
    dtype = "bfloat16" if settings.get("bf16") else "float16" if settings.get("fp16") else "float32"
    # Bridge has no arguments, and the vocab_size in the model's section may be padded.
    section = read_run_config(folder).get("tokenizer") or {}
    arguments = settings | {name: value for name, value in section.items() if value is not None}
    return hf_config_of(settings, vocabulary), dtype, arguments


def _as_imported(folder: Path) -> tuple[dict[str, Any], str, Arguments]:
    """Describe a checkpoint that was made of a Hugging Face model, and so has no arguments."""
    before = read_object(folder / HF_CONFIG)
    fields = fields_of(before)
    tokenizer = folder.with_name(TOKENIZER)
    arguments = of_hf_tokenizer(str(tokenizer)) if tokenizer.exists() else {}
    return hf_config(fields, fields["max_sequence_length"], before), before["dtype"], arguments
