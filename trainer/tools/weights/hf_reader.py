"""Reads the config.json and the safetensors of a Hugging Face model, on the hub or on disk."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any, Final

from safetensors import SafetensorError, safe_open
from torch import Tensor

from everstep.elastic.config.limits import MAX_HF_CONFIG_BYTES, MAX_INDEX_BYTES
from everstep.trainer.tools.data.hub import local_path, main_file, model_file, optional_file
from everstep.trainer.tools.weights.hf_fields import text_model
from everstep.trainer.tools.weights.hf_tokenizer import read_object

SINGLE: Final = "model.safetensors"
INDEX: Final = f"{SINGLE}.index.json"
_DTYPES: Final = {"BF16": "bfloat16", "F16": "float16", "F32": "float32", "F64": "float64"}


def read_config(model: str) -> dict[str, Any]:
    """Read a model's config.json, without downloading its weights. Raises ValueError."""
    path = _found(model, "config.json", main_file(model, "config.json"))
    return read_object(path, MAX_HF_CONFIG_BYTES)


class HfReader:
    """The tensors of the language model in `model`, whose config.json has been checked.

    `shapes` and `dtypes` describe them under their names in a model without encoders. `unread` has
    the reason for each tensor that is left out. Only the files that are needed are downloaded.
    Raises ValueError or OSError.
    """

    def __init__(self, model: str, config: dict[str, Any]) -> None:
        self._is_multimodal = "text_config" in config
        self._text = text_model(config)
        self._places: dict[str, tuple[Path, str]] = {}
        self.shapes: dict[str, tuple[int, ...]] = {}
        self.dtypes: dict[str, str] = {}
        self.unread: dict[str, str] = {}
        for path in self._files(model):
            try:
                file = safe_open(path, "pt")
            except SafetensorError as error:
                raise ValueError(
                    f"{path} is truncated or damaged ({error}). Download it again."
                ) from None
            for key in file.offset_keys():
                if key.endswith("inv_freq") or (name := self._needed_as(key)) is None:
                    continue
                stored = file.get_slice(key)
                if (dtype := stored.get_dtype()) not in _DTYPES:
                    raise ValueError(
                        f"{key} is quantized ({dtype}). Use a bfloat16 copy of the model."
                    )
                self._places[name] = (path, key)
                self.shapes[name] = tuple(stored.get_shape())
                self.dtypes[name] = _DTYPES[dtype]

    def read(self, name: str) -> Tensor:
        """Read one tensor."""
        path, key = self._places[name]
        values: Tensor = safe_open(path, "pt").get_tensor(key)
        return values

    def _files(self, model: str) -> list[Path]:
        single = main_file(model, SINGLE) if local_path(model) else optional_file(model, SINGLE)
        if single:
            return [single]
        index = _found(model, f"{SINGLE} and {INDEX}", model_file(model, INDEX))
        files = read_object(index, MAX_INDEX_BYTES).get("weight_map")
        if not isinstance(files, dict) or not all(isinstance(f, str) for f in files.values()):
            raise ValueError(f"{index} has no valid weight_map. Download it again.")
        needed = sorted({file for key, file in files.items() if self._needed_as(key)})
        return [_found(model, file, model_file(model, file)) for file in needed]

    def _needed_as(self, key: str) -> str | None:
        """Return a stored tensor's name in the language model, or None if it is left out."""
        text = self._text
        name = re.sub(r"\blanguage_model\.", "", key)
        layer = re.search(r"\blayers\.(\d+)\.", name)
        if re.search(r"\bmtp(_layers)?\.", key):
            self.unread[key] = "multi-token prediction"
        elif name.startswith("lm_head."):
            if text.get("tie_word_embeddings"):
                self.unread[key] = "the model's output layer is tied to its embedding"
        elif self._is_multimodal and name == key:
            self.unread[key] = "vision or audio encoders"
        elif layer and int(layer[1]) >= text["num_hidden_layers"]:
            # DeepSeek and GLM store multi-token prediction as layers after the last one.
            predicts = text.get("num_nextn_predict_layers") or text.get("num_mtp_layers")
            self.unread[key] = "multi-token prediction" if predicts else "later layers"
        return None if key in self.unread else name


def _found(model: str, name: str, path: Path | None) -> Path:
    if path is None:
        raise ValueError(f"{model} lacks {name}. Download the model again, in safetensors format.")
    return path
