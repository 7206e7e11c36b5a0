"""What Megatron Bridge knows of an architecture: its provider, and how its tensors convert.

Bridge's own import and export build the whole model with Transformer Engine. Its mappings need no
model, so here they convert one tensor at a time, on a CPU.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence
from contextlib import AbstractContextManager
from types import SimpleNamespace
from typing import Any, Final
from unittest.mock import patch

import torch
from torch import Tensor, nn

from everstep.ntp.layout.model_metadata import ModelRefused
from everstep.ntp.model.definition import FOR_GPUS
from everstep.trainer.config.bridged import has_bridge

PRIVATE = ("megatron.bridge.models.conversion.auto_bridge:AutoBridge._model_bridge",)

_FAST_PATHS: Final = (
    *("cross_entropy_loss_fusion", "gradient_accumulation_fusion", "moe_grouped_gemm"),
    *("moe_permute_fusion", "moe_shared_expert_overlap"),
)
"""Bridge turns these on. As for any other model.hf, the job does that with model.megatron."""


def without_mtp(config: Mapping[str, Any]) -> dict[str, Any]:
    """A config.json without multi-token prediction, whose weights everstep does not convert."""
    counts = ("num_nextn_predict_layers", "num_mtp_layers", "mtp_num_hidden_layers")
    return {**config, **dict.fromkeys(filter(config.get, counts), 0)}


def provider(text: str) -> Any:
    """Bridge's provider for the model of a config.json. Raises ModelRefused."""
    return _provider_of(_bridge_of(json.loads(text)))


class Mappings:
    """Bridge's conversions between the tensors of megatron-core and those of a Hugging Face model
    with this `config`. Raises ModelRefused."""

    def __init__(self, config: Mapping[str, Any]) -> None:
        auto = _bridge_of(config)
        self._bridge, self._hf_config = auto._model_bridge, auto.hf_pretrained
        self._config = _provider_of(auto)
        self._config.finalize()
        with _one_rank():
            self._registry = self._bridge.mapping_registry()

    def known(self, names: Sequence[str]) -> str:
        """The first that has a mapping, of the names that a tensor has in different layers."""
        with _one_rank():
            for name in names:
                if self._registry.megatron_to_hf_lookup(name):
                    return name
        raise ModelRefused(
            f"Megatron Bridge does not convert {names[0]} of a {self._hf_config.model_type}; "
            "remove from model.megatron what adds this tensor"
        )

    def from_hf(self, name: str, like: Tensor, stored: Mapping[str, Tensor]) -> Tensor:
        """megatron-core's tensor of this name, from the `stored` ones, whose KeyError it raises."""
        with _one_rank():
            (converted,) = self._bridge.stream_weights_hf_to_megatron(
                self._hf_config, [], [self._task(name, like)], hf_state_dict=stored
            )
        weight: Tensor = converted.weight
        return weight

    def to_hf(self, tensors: Iterable[tuple[str, Tensor]]) -> dict[str, Tensor]:
        """What megatron-core's tensors become. All experts of a layer have to come in one call."""
        with _one_rank():
            converted = self._bridge.stream_weights_megatron_to_hf(
                [SimpleNamespace(config=self._config)],
                self._hf_config,
                show_progress=False,
                conversion_tasks=[self._task(*each) for each in tensors],
                merge_adapter_weights=False,
            )
            return dict(converted)

    def _task(self, name: str, values: Tensor) -> Any:
        from megatron.bridge.models.conversion.model_bridge import WeightConversionTask

        # A mapping asks the module for its configuration, its weight, and how that is sharded.
        module: Any = nn.Module()
        module.config, module.tensor_model_parallel = self._config, False
        for each in ("weight", name.rpartition(".")[2].rstrip("0123456789")):
            setattr(module, each, nn.Parameter(values, requires_grad=False))
        mapping = self._registry.megatron_to_hf_lookup(name)
        return WeightConversionTask(
            name, name, mapping, megatron_module=module, param_weight=values
        )


def _one_rank() -> AbstractContextManager[Any]:
    """In a worker, mappings would shard the tensors over its tensor-parallel group."""
    return patch("megatron.core.parallel_state.is_initialized", bool)


def _bridge_of(config: Mapping[str, Any]) -> Any:
    kind, classes = config.get("model_type"), config.get("architectures") or ()
    if not has_bridge():
        raise ModelRefused(
            f"Megatron Bridge builds and converts this {kind}, and is not installed here; run this "
            "command in the environment of the job"
        )
    from megatron.bridge import AutoBridge
    from transformers import CONFIG_MAPPING, PretrainedConfig

    if not any(each in AutoBridge.list_supported_models() for each in classes):
        raise ModelRefused(
            f"model.hf: neither everstep nor the installed Megatron Bridge knows the architecture "
            f"{kind} (architectures: {list(classes)}); see docs/families.md, or describe the model "
            "with model.megatron or model.provider"
        )
    # The code that comes with a model is never run, so its configuration is read as plain keys.
    reader: Any = CONFIG_MAPPING[kind] if kind in CONFIG_MAPPING else PretrainedConfig  # noqa: SIM401
    return AutoBridge.from_hf_config(reader.from_dict(without_mtp(config)))


def _provider_of(bridge: Any) -> Any:
    found = bridge.to_megatron_provider(load_weights=False)
    for name, value in {**FOR_GPUS, **dict.fromkeys(_FAST_PATHS, False)}.items():
        setattr(found, name, value)
    found.params_dtype, found.bf16, found.fp16 = torch.float32, False, False
    return found
