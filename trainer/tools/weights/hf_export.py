"""Writes the weights of a checkpoint as safetensors files that transformers can load."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Final

import torch
from safetensors.torch import save_file

from everstep.trainer.tools.weights.hf_reader import INDEX
from everstep.trainer.tools.weights.hf_tensors import Weight, bytes_of
from everstep.trainer.tools.weights.new_folder import progress
from everstep.trainer.tools.weights.trained import Trained

SHARD_BYTES: Final = 128 << 20
"""The target size of a safetensors shard, which is held in memory while it is written."""
WRITERS: Final = 2


def write_hf(model: Trained, ids: Mapping[str, Any], dtype: torch.dtype, out: Path) -> None:
    """Write the safetensors shards, their index, and config.json with the special token `ids`."""
    shards = _shards(model.weights, dtype)
    files = [f"model-{n + 1:05}-of-{len(shards):05}.safetensors" for n in range(len(shards))]

    def write(file: str, weights: Sequence[Weight]) -> dict[str, int]:
        tensors = model.hf_tensors(weights, dtype)
        save_file(tensors, out / file, {"format": "pt"})
        return {name: tensor.nbytes for name, tensor in tensors.items()}

    with ThreadPoolExecutor(WRITERS) as pool:
        written = dict(zip(progress(files), pool.map(write, files, shards), strict=True))
    index = {
        "metadata": {"total_size": sum(sum(sizes.values()) for sizes in written.values())},
        "weight_map": {name: file for file, sizes in written.items() for name in sizes},
    }
    precision = dict.fromkeys(("dtype", "torch_dtype"), str(dtype).removeprefix("torch."))
    (out / INDEX).write_text(json.dumps(index, indent=2))
    (out / "config.json").write_text(json.dumps({**model.config, **ids, **precision}, indent=2))


def _shards(weights: Sequence[Weight], dtype: torch.dtype) -> list[list[Weight]]:
    shards = list[list[Weight]]()
    free = 0
    for weight in weights:
        if (size := bytes_of([weight], dtype)) > free:
            shards.append([])
            free = SHARD_BYTES
        shards[-1].append(weight)
        free -= size
    return shards
