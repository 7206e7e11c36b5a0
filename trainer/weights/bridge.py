"""Converts Hugging Face weights through Megatron Bridge, for architectures that everstep lacks.

The model must be a standard `GPTModel` that passes `everstep model check`, without a custom
`provide` method or router. Use a Bridge recipe for other architectures. An import skips multi-token
prediction layers, rejects quantized weights, and never runs remote code. To change a size, edit a
copy of `config.json`. everstep cannot tell whether Bridge ignores a key there.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path

import torch
from torch import Tensor

from everstep.ntp.layout.atoms import EXPERT, VOCAB_ROW, TensorSpec, Update
from everstep.ntp.layout.model_metadata import OUTPUT, ModelRefused
from everstep.trainer.config.bridged import has_bridge
from everstep.trainer.config.hub import model_location
from everstep.trainer.config.model import ModelConfig
from everstep.trainer.megatron_loop.adapter.bridge import export as bridge_export
from everstep.trainer.megatron_loop.adapter.bridge_models import Mappings
from everstep.trainer.weights.adapters import hf_source
from everstep.trainer.weights.hf_names import Cut
from everstep.trainer.weights.megatron_model import read_run_config
from everstep.trainer.weights.sources import HuggingFace, WeightSource
from everstep.trainer.weights.torch_dist import Megatron, as_megatron, megatron_names


class Converter:
    """A converter between the tensors `specs` of a Bridge-built `model` and Hugging Face's
    tensors."""

    def __init__(self, model: ModelConfig, specs: Sequence[TensorSpec]) -> None:
        self.mappings = Mappings(
            json.loads(model.hf_config or "") | {"vocab_size": model.vocab_size}
        )
        self._vocabulary = model.vocab_size
        self._names = {spec.name for spec in specs}

    def cuts(self, spec: TensorSpec, whole: Tensor) -> list[Cut]:
        """Split an unsharded tensor into megatron-core parameters, named as in Megatron Bridge."""
        if spec.update is Update.EXPERT_SHARES:
            return []
        cut = as_megatron(spec, whole)
        values = whole.view(cut.shape)[: self._vocabulary if spec.axis == VOCAB_ROW else None]
        if spec.axis != EXPERT:
            parts = [([megatron_names(cut.name, self._names)[0], cut.name], values)]
        else:
            # Experts are grouped or sequential.
            layer, _, leaf = cut.name.rpartition("experts.")
            parts = [
                ([f"{layer}{leaf}{n}", f"{layer}local_experts.{n}.{leaf}"], view)
                for n, view in enumerate(values)
            ]
        return [Cut(self.mappings.known(names), view, tuple(view.shape)) for names, view in parts]

    def hf_cuts(self, spec: TensorSpec, whole: Tensor) -> list[Cut]:
        """Convert an unsharded model tensor to Hugging Face tensors with their own memory."""
        found = self.mappings.to_hf((cut.name, cut.view) for cut in self.cuts(spec, whole))
        return [Cut(name, tensor.clone(), tuple(tensor.shape)) for name, tensor in found.items()]


class Bridged(WeightSource):
    """The safetensors of a local or hub model, converted by Megatron Bridge."""

    def __init__(self, name: str, model: ModelConfig, specs: Sequence[TensorSpec]) -> None:
        self._converter = Converter(model, specs)
        untied = {"untie_embeddings_and_output_weights": any(s.name == OUTPUT for s in specs)}
        self._files = HuggingFace(name, model.model_copy(update=untied))
        self.version = self._files.version
        self.unread = self._files.unread
        self.shapes = {}
        # Meta tensors show which weights exist, and their shapes after conversion.
        empty = _Stored(self._files, "meta")
        for spec in specs:
            for cut in self.cuts(spec, torch.empty(spec.shape, device="meta")):
                try:
                    found = self._converter.mappings.from_hf(cut.name, cut.view, empty)
                except KeyError:
                    continue
                except RuntimeError as error:
                    raise ModelRefused(
                        f"Megatron Bridge cannot convert the weights of {name} to {cut.name} "
                        f"({error}). Set model.hf to that model."
                    ) from None
                self.shapes[cut.name] = tuple(found.shape)
        self.shapes |= {k: shape for k, shape in self._files.shapes.items() if k not in empty.asked}

    def cuts(self, spec: TensorSpec, whole: Tensor) -> Iterable[Cut]:
        """Split an unsharded model tensor into the parameters that Megatron Bridge converts."""
        return self._converter.cuts(spec, whole)

    def fill(self, cut: Cut) -> None:
        """Load one parameter from the Hugging Face files, converting it with Megatron Bridge."""
        stored = _Stored(self._files, "cpu")
        cut.view.copy_(self._converter.mappings.from_hf(cut.name, cut.view, stored))


class _Stored(Mapping[str, Tensor]):
    """A lazy mapping of the tensors in `files`. `asked` has the names that were requested."""

    def __init__(self, files: HuggingFace, device: str) -> None:
        self._files = files
        self._device = device
        self.asked = set[str]()

    def __getitem__(self, name: str) -> Tensor:
        values = torch.empty(self._files.shapes[name], device=self._device)
        self.asked.add(name)
        if not values.is_meta:
            self._files.fill(Cut(name, values, tuple(values.shape)))
        return values

    def __contains__(self, name: object) -> bool:
        return name in self._files.shapes

    def __iter__(self) -> Iterator[str]:
        return iter(self._files.shapes)

    def __len__(self) -> int:
        return len(self._files.shapes)


def write_bridges_checkpoint(folder: Path, base: str | None, out: Path) -> None:
    """Have Megatron Bridge export one of its own checkpoints to Hugging Face format.

    `base` is a Hugging Face model with the same architecture. It defaults to the model that the
    checkpoint's run_config.yaml names. Raises ValueError or OSError.
    """
    # Opening the checkpoint reports a truncated file by name, which Bridge would not.
    Megatron(folder)
    if not has_bridge():
        raise ModelRefused(
            f"Exporting {folder} needs Megatron Bridge, which saved it but is not installed. Run "
            "this command in the job's environment."
        )
    if not (base := base or hf_source(read_run_config(folder))):
        raise ModelRefused(
            f"{folder} names no Hugging Face model, which Megatron Bridge needs for the export. "
            "Give a model of the same architecture with --base."
        )
    print(f"Exporting with Megatron Bridge, in the architecture of {base}.", file=sys.stderr)
    bridge_export.write_model(folder, str(model_location(base)), out)
