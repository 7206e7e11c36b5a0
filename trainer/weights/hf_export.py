"""The weights of a checkpoint as the safetensors that transformers loads."""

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
"""A shard is in memory whole while it is written."""
WRITERS: Final = 2


def write_hf(
    source: WeightSource,
    specs: Sequence[TensorSpec],
    model: ModelConfig,
    described: Mapping[str, Any],
    dtype: torch.dtype,
    out: Path,
    advanced: Callable[[], None],
) -> None:
    """Write shards, their index, and `described` as config.json. Rows of the vocabulary beyond
    those of `model` are left out."""
    shards = _shards(specs, dtype)
    bridge = Converter(model, specs) if model.provider == BRIDGE_MODEL else None

    def cuts(spec: TensorSpec, whole: torch.Tensor) -> Iterable[Cut]:
        if bridge:
            return bridge.hf_cuts(spec, whole)
        return hf_cuts(described["model_type"], model, spec.name, whole)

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
        return [(name, file, each.nbytes) for name, each in tensors.items()]

    with ThreadPoolExecutor(WRITERS) as pool:
        written = [each for shard in pool.map(write, range(len(shards))) for each in shard]
    precision = dict.fromkeys(("dtype", "torch_dtype"), str(dtype).removeprefix("torch."))
    files = {
        INDEX: {
            "metadata": {"total_size": sum(size for *_, size in written)},
            "weight_map": {name: file for name, file, _ in written},
        },
        "config.json": {**described, **precision},
    }
    for name, content in files.items():
        (out / name).write_text(json.dumps(content, indent=2))


def _shards(specs: Sequence[TensorSpec], dtype: torch.dtype) -> list[list[TensorSpec]]:
    """The blocks of a parameter stay together, as they may be one stored tensor."""
    shards, room = list[list[TensorSpec]](), 0
    for _, together in groupby(specs, lambda spec: spec.parameter):
        blocks = list(together)
        if (size := sum(prod(each.shape) for each in blocks) * dtype.itemsize) > room:
            shards.append([])
            room = SHARD_BYTES
        shards[-1] += blocks
        room -= size
    return shards
