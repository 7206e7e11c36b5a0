"""Converts a Hugging Face model to a checkpoint, a tokenizer and flags for pretrain_gpt.py."""

from __future__ import annotations

import json
import re
import sys
from collections import Counter
from math import prod
from pathlib import Path
from typing import Any

import torch

from everstep.elastic.config.manual import MANUAL
from everstep.elastic.config.yaml_file import shown
from everstep.trainer.tools.weights.families.family import Ours
from everstep.trainer.tools.weights.families.table import FAMILIES
from everstep.trainer.tools.weights.hf_fields import family_of, fields_of
from everstep.trainer.tools.weights.hf_reader import HfReader, read_config
from everstep.trainer.tools.weights.hf_tensors import bytes_of, check_shapes, weights_of
from everstep.trainer.tools.weights.megatron_flags import FLAGS, flags_of, write_flags
from everstep.trainer.tools.weights.new_folder import check_new, progress, whole_or_absent
from everstep.trainer.tools.weights.torch_dist import HF_CONFIG, RELEASE, TOKENIZER, TorchDistWriter
from everstep.trainer.tools.weights.trained_tokens import tokens_of_pretrained


def export_pretrained(model: str, out: Path, dtype: str | None, tokenizer: str | None) -> None:
    """Write `model` into the new directory `out`, in `dtype` or else in its own.

    Raises ValueError or OSError.
    """
    check_new(out)
    if re.search(r"\s", str(out.resolve())):
        raise ValueError(
            f"The path '{out.resolve()}' contains a space, at which `$(cat {FLAGS})` would split "
            "it. Choose another directory."
        )
    print(f"Reading {model}", file=sys.stderr)
    config = read_config(model)
    # This comes first, so that no weights are downloaded in vain.
    fields = _fields(model, config)
    family = FAMILIES[family_of(config)]
    reader = HfReader(model, config)
    for reason, count in Counter(reader.unread.values()).items():
        print(f"Leaving out {count} of the tensors ({reason}).", file=sys.stderr)
    weights = [*weights_of(family, fields, reader.shapes)]
    wanted = {part.name: part.shape for weight in weights for part in weight.parts}
    check_shapes(model, wanted, reader.shapes)
    dtype = dtype or _own_dtype(reader)
    precision = getattr(torch, dtype)
    length = fields["max_sequence_length"]
    tokens = tokens_of_pretrained(model, config, fields["vocab_size"], length, tokenizer)

    with whole_or_absent(out, bytes_of(weights, precision)) as folder:
        writer = TorchDistWriter(folder / RELEASE, fields, {weight.name for weight in weights})
        for weight in progress(weights):
            writer.add(weight.name, weight.joined(reader.read, precision))
        writer.finish()
        (folder / RELEASE / HF_CONFIG).write_text(json.dumps(config | {"dtype": dtype}, indent=2))
        if tokens.tokenizer:
            (folder / TOKENIZER).mkdir()
            tokens.write(folder / TOKENIZER)
        write_flags(flags_of(fields, length), folder)
        if (folder / FLAGS).exists():
            _add_paths(folder, out.resolve())
    print(f"Wrote {out} in {dtype}, {'with its' if tokens.tokenizer else 'without a'} tokenizer.")
    if (out / FLAGS).exists():
        print(f"To train from it, put $(cat {out / FLAGS}) before your flags for pretrain_gpt.py.")


def _fields(model: str, config: dict[str, Any]) -> Ours:
    if (kind := family_of(config)) not in FAMILIES:
        raise ValueError(
            f"{model} cannot be exported for Megatron-LM, because everstep does not know the "
            f"model_type {shown(kind)}. Choose one of the families in "
            f"{MANUAL}/hugging-face.md#model-families, or import it with Megatron Bridge "
            f"({MANUAL}/workloads.md#megatron-bridge-lora-and-distillation)."
        )
    try:
        return fields_of(config)
    except ValueError as error:
        raise ValueError(f"The config.json of {model} cannot be used: {error}") from None


def _own_dtype(reader: HfReader) -> str:
    """Return the dtype of the largest tensor, and warn if that rounds others."""
    dtype = reader.dtypes[max(reader.shapes, key=lambda name: prod(reader.shapes[name]))]
    # The router's expert bias always stays in float32.
    others = [n for n, own in reader.dtypes.items() if own != dtype and "correction_bias" not in n]
    if others and dtype.endswith("16"):
        print(
            f"WARNING: Megatron has one dtype for all weights, so {len(others)} of the tensors, "
            f"such as {others[0]}, are rounded to {dtype}. To keep them, use --dtype float32.",
            file=sys.stderr,
        )
    return dtype


def _add_paths(folder: Path, out: Path) -> None:
    """Add the flags that load the weights and the tokenizer, once `folder` has become `out`."""
    # Unlike --load with --finetune, this gives way to the job's own checkpoints after a restart.
    lines = [f"--pretrained-checkpoint {out}"]
    if (folder / TOKENIZER).exists():
        lines += ["--tokenizer-type HuggingFaceTokenizer", f"--tokenizer-model {out / TOKENIZER}"]
    with (folder / FLAGS).open("a") as file:
        file.writelines(f"{line}\n" for line in lines)
