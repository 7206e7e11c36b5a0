"""Selects and downloads the files of a Hugging Face checkpoint that a model needs.

This module does not import torch, so the launcher can download the files and show the progress.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

from everstep.elastic.config.limits import MAX_HF_CONFIG_BYTES, MAX_INDEX_BYTES, read_json
from everstep.ntp.layout.model_metadata import ModelRefused
from everstep.trainer.config.hf import text_model, text_tensor
from everstep.trainer.config.hub import local_path, main_file, model_file, optional_file
from everstep.trainer.config.run import RunConfig

SINGLE: Final = "model.safetensors"
INDEX: Final = f"{SINGLE}.index.json"
LATER_LAYERS: Final = "later layers"
MULTI_TOKEN: Final = "multi-token prediction"


def layer_of(name: str) -> int | None:
    """Return the decoder layer of a tensor name in any format, or None if it is in no such
    layer."""
    found = re.match(r"(?!mtp\.).*?\blayers\.(\d+)\.", name)
    return int(found[1]) if found else None


def hf_initial(config: RunConfig) -> str | None:
    """Return the Hugging Face model that checkpoint.initial names, if it names one.

    Without the prefix ``hf:``, the value must be a file, a directory with a config.json, or equal
    to model.hf.
    """
    initial = config.checkpoint.initial or ""
    path = local_path(initial)
    is_model = path and (path.is_file() or (path / "config.json").exists())
    if initial.startswith("hf:") or (is_model if path else initial == config.model.hf):
        return initial.removeprefix("hf:")
    return None


def download_initial(config: RunConfig) -> None:
    """Fetch the weights of checkpoint.initial, if they are on the hub. Raises ModelRefused."""
    if not (name := hf_initial(config)) or local_path(name):
        return
    try:
        files = HfFiles(name, config.model.num_layers)
        for number, _ in enumerate(files.paths(), 1):
            if len(files.shards) > 1:
                print(
                    f"{name}: {number} of {len(files.shards)} files are downloaded.",
                    file=sys.stderr,
                )
    except ModelRefused as error:
        raise ModelRefused(f"checkpoint.initial: {error}") from None


def read_config(name: str) -> dict[str, Any]:
    """Read a model's config.json, without downloading its weights. Raises ModelRefused."""
    return _object(_config_file(name), MAX_HF_CONFIG_BYTES)


class HfFiles:
    """The files of the Hugging Face checkpoint `name`, for a model with `layers` layers.

    `shards` lists the files that the model needs. `unread` maps each unneeded tensor found so far
    to the component that it belongs to. Raises ModelRefused.
    """

    def __init__(self, name: str, layers: int | None) -> None:
        self._name = name
        self._layers = layers
        self.unread = dict[str, str]()
        self.version = _config_file(name).parent.name
        self.config = read_config(name)
        text = text_model(self.config)
        # DeepSeek and GLM store multi-token prediction as layers after the last one.
        predicts = text.get("num_nextn_predict_layers") or text.get("num_mtp_layers")
        self._first_multi_token = text.get("num_hidden_layers") if predicts else None
        self._single = main_file(name, SINGLE) if local_path(name) else optional_file(name, SINGLE)
        self.shards = [SINGLE] if self._single else self._indexed()

    def paths(self) -> Iterator[Path]:
        """Yield the local path of each needed weights file, downloading it if necessary."""
        for shard in self.shards:
            yield self._single or _found(self._name, shard, model_file(self._name, shard))

    def needed_as(self, key: str) -> str | None:
        """Return a checkpoint tensor's name within the text model, or None if it is not needed.

        A tensor of a vision encoder, for example, is not needed.
        """
        name = text_tensor(self.config, key)
        layer = layer_of(name or "")
        first = self._first_multi_token
        if name is None:
            self.unread[key] = MULTI_TOKEN if "mtp" in key else "vision or audio encoders"
        elif layer is not None and isinstance(first, int) and layer >= first:
            self.unread[key] = MULTI_TOKEN
        elif layer is not None and self._layers and layer >= self._layers:
            self.unread[key] = LATER_LAYERS
        return None if key in self.unread else name

    def _indexed(self) -> list[str]:
        index = _found(self._name, f"{SINGLE} and {INDEX}", model_file(self._name, INDEX))
        files = _object(index, MAX_INDEX_BYTES).get("weight_map")
        if not isinstance(files, dict) or not all(isinstance(f, str) for f in files.values()):
            raise ModelRefused(f"{index} has no valid weight_map. Download it again.")
        return sorted({file for key, file in files.items() if self.needed_as(key)})


def _config_file(model: str) -> Path:
    return _found(model, "config.json", main_file(model, "config.json"))


def _found(model: str, name: str, path: Path | None) -> Path:
    if path is None:
        raise ModelRefused(
            f"{model} lacks {name}. Download the model again, in safetensors format."
        )
    return path


def _object(path: Path, most_bytes: int) -> dict[str, Any]:
    try:
        found = read_json(path, most_bytes)
    except ValueError as error:
        raise ModelRefused(str(error)) from None
    if not isinstance(found, dict):
        raise ModelRefused(f"{path} does not contain a JSON object. Download it again.")
    return found
