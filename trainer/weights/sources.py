"""Reads stored weights one at a time, as unsharded tensors under everstep's names."""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final

import torch
from torch import Tensor

from everstep.elastic.checkpoint.folder import Checkpoint, join, read_manifest
from everstep.elastic.checkpoint.manifest import ChunkRecord, StateKind
from everstep.ntp.layout.atoms import TensorSpec, Update
from everstep.ntp.layout.model_metadata import ModelRefused
from everstep.trainer.config.families.table import FAMILIES
from everstep.trainer.config.hf import text_model
from everstep.trainer.config.model import ModelConfig
from everstep.trainer.own_loop.model.resume_invariants import UNPADDED
from everstep.trainer.own_loop.weights.chunk_file import read_chunk, read_index
from everstep.trainer.weights import hf_files
from everstep.trainer.weights.hf_names import Cut, hf_cuts

_DTYPES: Final = {"BF16": "bfloat16", "F16": "float16", "F32": "float32", "F64": "float64"}


class WeightSource:
    """A set of stored tensors. `shapes` has their shapes, by their stored names."""

    shapes: dict[str, tuple[int, ...]]
    version: str
    """An identifier that distinguishes these weights from newer ones at the same location."""
    dtype: torch.dtype = torch.float32
    """A dtype that can represent all stored values."""
    unread: Mapping[str, str] = {}
    """The stored tensors that the model does not need, each with the component it belongs to."""
    token_ids: int | None = None
    """The vocabulary size without padding, if the weights are known to be padded."""

    def cuts(self, spec: TensorSpec, whole: Tensor) -> Iterable[Cut]:
        """Return the checkpoint tensors that make up a model tensor, each with the slice it fills.

        `whole` is the unsharded model tensor, and `spec` describes it.
        """
        return [Cut(spec.name, whole, spec.shape)]

    def fill(self, cut: Cut) -> None:
        """Read one checkpoint tensor into the view of the model's tensor that `cut` maps it to."""
        raise NotImplementedError

    def read(self, spec: TensorSpec, dtype: torch.dtype) -> Tensor | None:
        """Read one of the model's tensors, with zeros as padding. Returns None if it is missing."""
        whole = torch.zeros(spec.shape, dtype=dtype)
        for cut in self.cuts(spec, whole):
            if self.shapes.get(cut.name) != cut.shape:
                return None
            self.fill(cut)
        return whole

    def whole(self, spec: TensorSpec, dtype: torch.dtype) -> Tensor:
        """Read one of the model's tensors, which must be present."""
        values = self.read(spec, dtype)
        assert values is not None, f"{spec.name} is missing"
        return values

    def validation_errors(self, specs: Sequence[TensorSpec]) -> Iterator[tuple[str, str]]:
        """Yield the name and the problem of each tensor that is missing, extra or of a wrong
        shape."""
        for spec in specs:
            yield from self.validation_errors_of(spec)
        yield from ((name, "is not in the model") for name in self.left_over(specs))

    def validation_errors_of(self, spec: TensorSpec) -> Iterator[tuple[str, str]]:
        """Yield an error for each checkpoint tensor that is missing or has the wrong shape.

        Only the checkpoint tensors that make up the model tensor `spec` are checked.
        """
        for name, shape in self._wanted(spec).items():
            found = self.shapes.get(name)
            if found != shape and spec.update is not Update.EXPERT_SHARES:
                yield (
                    name,
                    f"has shape {found}, but {shape} in the model" if found else "is missing",
                )

    def left_over(self, specs: Sequence[TensorSpec]) -> list[str]:
        """Return the names of the stored tensors that the model does not use."""
        wanted = {name for spec in specs for name in self._wanted(spec)}
        return [name for name in self.shapes if name not in wanted]

    def _wanted(self, spec: TensorSpec) -> dict[str, tuple[int, ...]]:
        cuts = self.cuts(spec, torch.empty(spec.shape, device="meta"))
        return {cut.name: cut.shape for cut in cuts}


class Saved(WeightSource):
    """The weights in an everstep checkpoint. `dtype` is the dtype in which they are stored."""

    def __init__(self, folder: str) -> None:
        self._folder = folder
        manifest = read_manifest(folder)
        self._checkpoint = Checkpoint(folder.rpartition("/")[0], manifest)
        self.version = manifest.id.folder
        self.token_ids = manifest.settings.get(UNPADDED)
        self.shapes = {tensor.name: tensor.shape for tensor in manifest.tensors}
        self._chunks: dict[str, list[tuple[str, ChunkRecord]]] = defaultdict(list)
        for shard in manifest.shard_names():
            for chunk in read_index(self._checkpoint, shard).chunks:
                self._chunks[chunk.tensor].append((shard, chunk))
                self.dtype = getattr(torch, chunk.dtype)

    def whole(
        self, spec: TensorSpec, dtype: torch.dtype, kind: StateKind = StateKind.MASTER
    ) -> Tensor:
        """Read a tensor's master weights or Adam moment. The moments of a frozen tensor are
        zeros."""
        values = torch.zeros(spec.shape, dtype=dtype)
        self.fill(Cut(spec.name, values, spec.shape), kind)
        return values

    def fill(self, cut: Cut, kind: StateKind = StateKind.MASTER) -> None:
        """Read a tensor's master weights or Adam moment from all checkpoint shards that hold it."""
        for shard, chunk in self._chunks[kind.of(cut.name)]:
            bounds = zip(chunk.offsets, chunk.sizes, strict=True)
            place = tuple(slice(at, at + size) for at, size in bounds)
            with self._checkpoint.opener(join(self._folder, shard)) as file:
                cut.view[place] = read_chunk(file, chunk, shard)


class HuggingFace(WeightSource):
    """The safetensors of a language model: on the hub, in a folder, or in a file."""

    def __init__(self, name: str, model: ModelConfig) -> None:
        from safetensors import SafetensorError, safe_open

        files = hf_files.HfFiles(name, model.num_layers)
        self._model = model
        self.version = files.version
        self.config = files.config
        self._family = str(text_model(self.config).get("model_type"))
        _check_family(name, self._family, model)
        self.shapes = {}
        self._places = dict[str, tuple[Path, str]]()
        self.unread = files.unread
        self.dtypes: dict[str, str] = {}
        for path in files.paths():
            try:
                file = safe_open(path, "pt")
            except SafetensorError as error:
                raise ModelRefused(
                    f"{path} is truncated or damaged ({error}). Download it again."
                ) from None
            for key in file.offset_keys():
                if key.endswith("inv_freq") or (own := files.needed_as(key)) is None:
                    continue
                stored = file.get_slice(key)
                if (dtype := stored.get_dtype()) not in _DTYPES:
                    raise ModelRefused(
                        f"{key} is quantized ({dtype}). Use a bfloat16 copy of the model."
                    )
                if own.startswith("lm_head") and not model.untie_embeddings_and_output_weights:
                    files.unread[key] = "the model's output layer is tied to its embedding"
                else:
                    self.shapes[own] = tuple(stored.get_shape())
                    self._places[own] = (path, key)
                    self.dtypes[own] = _DTYPES[dtype]

    def cuts(self, spec: TensorSpec, whole: Tensor) -> Iterable[Cut]:
        """Map each Hugging Face tensor that a model tensor is made of to its slice of `whole`."""
        return hf_cuts(self._family, self._model, spec.name, whole, self.shapes)

    def fill(self, cut: Cut) -> None:
        """Read one tensor from a safetensors file into its slice of the model's tensor."""
        from safetensors import safe_open

        path, key = self._places[cut.name]
        cut.view.copy_(cut.within(safe_open(path, "pt").get_tensor(key)))


def _check_family(name: str, family: str, model: ModelConfig) -> None:
    """Raise ModelRefused if the job's model does not have the checkpoint's architecture, `family`.

    A model that a user's function builds is assumed to be a Llama, because its settings are not
    compared with the checkpoint's.
    """
    wanted = family if family in FAMILIES and not model.provider else "llama"
    if model.hf_config:
        wanted = str(text_model(json.loads(model.hf_config))["model_type"])
    ours, theirs = ((k in FAMILIES and FAMILIES[k].same_as) or k for k in (wanted, family))
    if ours != theirs:
        raise ModelRefused(
            f"{name} is a {family} model, not a {wanted} model. Set model.hf to {name}."
        )
