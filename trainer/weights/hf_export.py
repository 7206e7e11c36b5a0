"""Writes the weights of a checkpoint as safetensors files that transformers can load."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from itertools import groupby
from math import prod
from pathlib import Path
from typing import Any, Final

import torch
from safetensors.torch import save_file

from everstep.ntp.layout.atoms import TensorSpec, Update
from everstep.trainer.config.bridged import BRIDGE_MODEL
from everstep.trainer.config.model import ModelConfig
from everstep.trainer.weights.bridge import Converter
from everstep.trainer.weights.hf_files import INDEX
from everstep.trainer.weights.hf_names import Cut, hf_cuts
from everstep.trainer.weights.sources import WeightSource

SHARD_BYTES: Final = 128 << 20
"""The target size of a safetensors shard, which is held in memory while it is written."""
WRITERS: Final = 2


def write_hf(
    source: WeightSource,
    specs: Sequence[TensorSpec],
    model: ModelConfig,
    config: Mapping[str, Any],
    dtype: torch.dtype,
    out: Path,
    advanced: Callable[[], None],
) -> None:
    """Write the safetensors shards, their index, and `config` as config.json.

    Vocabulary rows beyond the vocab_size of `model` are dropped.
    """
    shards = _shards(specs, dtype)
    bridge = Converter(model, specs) if model.provider == BRIDGE_MODEL else None

    def cuts(spec: TensorSpec, whole: torch.Tensor) -> Iterable[Cut]:
        if bridge:
            return bridge.hf_cuts(spec, whole)
        return hf_cuts(config["model_type"], model, spec.name, whole)

    def write(number: int) -> list[tuple[str, str, int]]:
        file = f"model-{number + 1:05}-of-{len(shards):05}.safetensors"
        tensors: dict[str, torch.Tensor] = {}
        for spec in shards[number]:
            if spec.update is not Update.EXPERT_SHARES and not re.match("further|mtp", spec.name):
                whole = source.whole(spec, source.dtype if spec.counts_tokens else dtype)
                for cut in cuts(spec, whole):
                    cut.put(tensors)
            advanced()
        save_file(tensors, out / file, {"format": "pt"})
        return [(name, file, tensor.nbytes) for name, tensor in tensors.items()]

    with ThreadPoolExecutor(WRITERS) as pool:
        written = [entry for shard in pool.map(write, range(len(shards))) for entry in shard]
    precision = dict.fromkeys(("dtype", "torch_dtype"), str(dtype).removeprefix("torch."))
    files = {
        INDEX: {
            "metadata": {"total_size": sum(size for *_, size in written)},
            "weight_map": {name: file for name, file, _ in written},
        },
        "config.json": {**config, **precision},
    }
    for name, content in files.items():
        (out / name).write_text(json.dumps(content, indent=2))


def _shards(specs: Sequence[TensorSpec], dtype: torch.dtype) -> list[list[TensorSpec]]:
    """Group the tensors into safetensors files.

    The blocks of a fused parameter stay in one file, because they may form one Hugging Face tensor.
    """
    shards = list[list[TensorSpec]]()
    free = 0
    for _, together in groupby(specs, lambda spec: spec.parameter):
        blocks = list(together)
        if (size := sum(prod(block.shape) for block in blocks) * dtype.itemsize) > free:
            shards.append([])
            free = SHARD_BYTES
        shards[-1] += blocks
        free -= size
    return shards
