"""Reads and writes Megatron's torch_dist checkpoints, without a process group."""

from __future__ import annotations

import copyreg
import json
import pickle
import re
from collections.abc import Container, Mapping, Sequence
from io import BytesIO
from itertools import product
from pathlib import Path
from typing import Any, Final

import torch
from torch import Tensor
from torch.distributed.checkpoint import metadata as records
from torch.distributed.checkpoint.filesystem import _StorageInfo
from torch.distributed.checkpoint.metadata import _MEM_FORMAT_ENCODING

from everstep.elastic.checkpoint.megatron_tracker import TRACKER
from everstep.trainer.config.errors import InputRefused
from everstep.trainer.model.torch_records import read_records

RELEASE: Final = "release"
VERSION: Final = 3.0
"""Megatron's `checkpoint_version`, by which it knows the order of queries, keys and values."""
TOKENIZER: Final = "tokenizer"
HF_CONFIG: Final = "hf_config.json"
"""The file in RELEASE with the config.json of the Hugging Face model that it was made of."""
_DATA: Final = "__0_0.distcp"
_LAYERS: Final = "decoder.layers."
_FUSED_NORMS: Final = {
    "input_layernorm.": "self_attention.linear_qkv.layer_norm_",
    "pre_mlp_layernorm.": "mlp.linear_fc1.layer_norm_",
}
_LATENT_NORMS: Final = {
    f"self_attention.{x}_layernorm.": f"self_attention.linear_{x}_up_proj.layer_norm_"
    for x in ("q", "kv")
}
_OTHER_NAMES: Final = {
    ".mtp_model_layer.": ".transformer_layer.",
    "decoder.final_layernorm.": "decoder.final_norm.",
}
"""The parts of tensor names that Megatron spells differently in multi-token prediction layers and
in a HybridModel."""
_WITH_EXTRA_STATE: Final = re.compile(
    r"(.*(?:linear_\w+|output_layer|eh_proj|norm|core_attention))\.(?:weight|softmax_offset)"
)
"""A pattern for the tensors whose module needs an `_extra_state` entry. Group 1 is the module."""
_UNSTACKING: Final = ("moe_layer_freq", "linear_attention_freq")
_NEVER_STACKED: Final = ("heterogeneous_block_specs", "hetereogenous_dist_checkpoint")


_Index = tuple[int, ...]


class TorchDistReader:
    """The model's weights in one iteration's checkpoint.

    `shapes` has them by name, with each layer by itself and with no norm fused into a linear layer.
    """

    def __init__(self, folder: Path) -> None:
        if not (folder / ".metadata").is_file():
            raise InputRefused(f"{folder} lacks .metadata. Save it with --ckpt-format torch_dist.")
        self._folder = folder
        self._metadata = read_records(folder / ".metadata")
        self._places = {
            (index.fqn, getattr(index, "offset", None)): place
            for index, place in self._metadata.storage_data.items()
        }
        for place in self._places.values():
            if (file := folder / place.relative_path).stat().st_size < place.offset + place.length:
                raise InputRefused(f"{file} is truncated. Copy it again.")
        self.shapes = dict[str, tuple[int, ...]]()
        self._keys = dict[str, tuple[str, tuple[int, ...]]]()
        for key, stored in self._metadata.state_dict_metadata.items():
            if not hasattr(stored, "size") or re.search(r"optimizer\.|_extra_state", key):
                continue
            name = key
            size = tuple(stored.size)
            for ours, fused in (_FUSED_NORMS | _LATENT_NORMS | _OTHER_NAMES).items():
                name = name.replace(fused, ours)
            if re.match(rf"{_LAYERS}\D", name):
                for layer in range(size[0]):
                    own = name.replace(_LAYERS, f"{_LAYERS}{layer}.")
                    self.shapes[own] = size[1:]
                    self._keys[own] = (key, (layer,))
            else:
                self.shapes[name] = size
                self._keys[name] = (key, ())

    def read(self, name: str) -> Tensor:
        """Return one of the tensors in `shapes`, in the dtype in which it is stored."""
        key, layer = self._keys[name]
        shape = self.shapes[name]
        whole = None
        for chunk in self._metadata.state_dict_metadata[key].chunks:
            bounds = [slice(at, at + n) for at, n in zip(chunk.offsets, chunk.sizes, strict=True)]
            if layer and not bounds[0].start <= layer[0] < bounds[0].stop:
                continue
            place = self._places[key, chunk.offsets]
            with (self._folder / place.relative_path).open("rb") as file:
                file.seek(place.offset)
                data = BytesIO(file.read(place.length))
            values: Tensor = torch.load(data, "cpu", weights_only=True)
            values = values.detach().reshape(chunk.sizes)
            if layer:
                values = values[layer[0] - bounds.pop(0).start]
            if values.shape == shape:
                return values.contiguous()
            if whole is None:
                # Only the chunks tell the dtype, because `read_records` imports no classes.
                whole = values.new_zeros(shape)
            whole[tuple(bounds)] = values
        return torch.zeros(shape) if whole is None else whole


class TorchDistWriter:
    """A new checkpoint in `folder`, which is RELEASE or `iter_N` in a directory for --load.

    `fields` are those of the model's TransformerConfig. `names` has the names of all its tensors,
    in the form of `TorchDistReader.shapes`. Without `fields`, the tensors keep these names as keys.
    """

    def __init__(
        self, folder: Path, fields: Mapping[str, Any] | None, names: Container[str]
    ) -> None:
        folder.mkdir()
        self._folder = folder
        self._fields = fields
        self._names = names
        self._metadata: Any = records.Metadata({}, planner_data={}, storage_data={})

    def add(self, name: str, values: Tensor, prefixes: Sequence[str] = ("",)) -> None:
        """Write a whole tensor once, and list it under each of the `prefixes` before its key."""
        keys, at, among = (
            _stacked(megatron_names(name, self._names), self._fields)
            if self._fields
            else ([name], (), ())
        )
        size = torch.Size(among + values.shape)
        offsets = torch.Size(at + (0,) * values.dim())
        chunk = values[(None,) * len(at)]
        place = self._append(chunk)
        for key in (prefix + key for prefix in prefixes for key in keys):
            new = records.TensorStorageMetadata(records.TensorProperties(values.dtype), size, [])
            stored = self._metadata.state_dict_metadata.setdefault(key, new)
            stored.chunks.append(records.ChunkStorageMetadata(offsets, chunk.shape))
            self._metadata.storage_data[records.MetadataIndex(key, offsets)] = place
        if "" in prefixes and (module := _WITH_EXTRA_STATE.fullmatch(keys[0])):
            experts = values.shape[:1] if ".experts.experts." in name else ()
            for expert in product(*map(range, experts)):
                self._add_no_extra_state(module[1], at + expert, among + experts)

    def finish(self, common: Mapping[str, Any] | None = None) -> None:
        """Complete the checkpoint. `common` has its iteration and other state without tensors."""
        common = {"checkpoint_version": VERSION, "iteration": 0, **(common or {})}
        # Python 3.11 may pickle an enum as a call of getattr, which Megatron refuses to load.
        copyreg.pickle(_MEM_FORMAT_ENCODING, lambda member: (type(member), (member.value,)))
        (self._folder / ".metadata").write_bytes(pickle.dumps(self._metadata))
        torch.save(common, self._folder / "common.pt")
        backends = {"sharded_backend": "torch_dist", "common_backend": "torch"}
        versions = {f"{name}_version": 1 for name in backends}
        (self._folder / "metadata.json").write_text(json.dumps(backends | versions))
        self._folder.with_name(TRACKER).write_text(str(common["iteration"] or RELEASE))

    def _add_no_extra_state(self, module: str, at: _Index, among: _Index) -> None:
        """Write an empty `_extra_state` entry, which says that a module has no FP8 scales."""
        shard = "_".join(".".join(map(str, index)) for index in (at or (0,), among or (1,)))
        key = f"{module}._extra_state/shard_{shard}"
        self._metadata.state_dict_metadata[key] = records.BytesStorageMetadata()
        self._metadata.storage_data[records.MetadataIndex(key)] = self._append([None])

    def _append(self, value: Any) -> _StorageInfo:
        with (self._folder / _DATA).open("ab") as file:
            begin = file.tell()
            try:
                torch.save(value, file)
            except RuntimeError as error:
                # After Ctrl-C or on a full disk, torch fails again when it closes its archive.
                raise error.__context__ or error from None
            return _StorageInfo(_DATA, begin, file.tell() - begin)


def megatron_names(name: str, names: Container[str]) -> list[str]:
    """Return a tensor's name with Transformer Engine's layers and, if different, with local layers.

    The names differ for the norms that are fused into the next linear layer. `names` has the names
    of all tensors of the model.
    """
    if not (
        found := re.fullmatch(r"((?:decoder|mtp)\.layers\.\d+\.(?:mtp_model_layer\.)?)(.*)", name)
    ):
        return [name]
    layer = found[1]
    engine = found[2]
    local = found[2]
    is_latent = f"{layer}self_attention.linear_kv_down_proj.weight" in names
    fused = (_LATENT_NORMS if is_latent else {}) | _FUSED_NORMS
    for ours, theirs in fused.items():
        # A norm before latent attention or before a router has no linear layer to be part of.
        module = theirs.removesuffix("layer_norm_")
        if engine.startswith(ours) and f"{layer}{module}weight" in names:
            engine = engine.replace(ours, theirs)
        if local.startswith(ours) and not is_latent:
            local = local.replace(ours, theirs)
    layer = layer.replace(".mtp_model_layer.", ".transformer_layer.")
    return [layer + name_in_layer for name_in_layer in dict.fromkeys((engine, local))]


def _stacked(names: list[str], fields: Mapping[str, Any]) -> tuple[list[str], _Index, _Index]:
    """Return a tensor's checkpoint keys, its layer index and the number of layers.

    The last two are empty unless Megatron stacks all layers into one tensor.
    """
    layer = re.match(rf"{_LAYERS}(\d+)\.", names[0])
    is_alike = all(str(fields.get(field) or 1) == "1" for field in _UNSTACKING)
    if not layer or not is_alike or any(map(fields.get, _NEVER_STACKED)):
        return names, (), ()
    keys = [name.replace(layer[0], _LAYERS) for name in names]
    return keys, (int(layer[1]),), (int(fields.get("num_layers", 1)),)
