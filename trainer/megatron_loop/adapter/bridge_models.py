"""Megatron Bridge's support for an architecture: its model provider and its weight conversions.

Bridge's own import and export build the whole model with Transformer Engine. Its mappings need no
model, so this module uses them to convert one tensor at a time, on a CPU.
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
from everstep.ntp.uneven.model.definition import FOR_GPUS
from everstep.trainer.config.bridged import has_bridge

_FAST_PATHS: Final = (
    *("cross_entropy_loss_fusion", "gradient_accumulation_fusion", "moe_grouped_gemm"),
    *("moe_permute_fusion", "moe_shared_expert_overlap"),
)
"""The optimizations that Bridge turns on by default. In everstep, model.megatron turns them on."""


def without_mtp(config: Mapping[str, Any]) -> dict[str, Any]:
    """Return a config.json without multi-token prediction, which everstep does not convert."""
    counts = ("num_nextn_predict_layers", "num_mtp_layers", "mtp_num_hidden_layers")
    return {**config, **dict.fromkeys(filter(config.get, counts), 0)}


def provider(text: str) -> Any:
    """Return Bridge's model provider for the text of a config.json. Raises ModelRefused."""
    return _provider_of(_bridge_of(json.loads(text)))


class Mappings:
    """Bridge's weight conversions between megatron-core and the Hugging Face model with `config`.

    The constructor raises ModelRefused if Bridge is not installed or does not know the model.
    """

    def __init__(self, config: Mapping[str, Any]) -> None:
        auto = _bridge_of(config)
        self._bridge = auto._model_bridge
        self._hf_config = auto.hf_pretrained
        self._config = _provider_of(auto)
        self._config.finalize()
        with _one_rank():
            self._registry = self._bridge.mapping_registry()

    def known(self, names: Sequence[str]) -> str:
        """Return the first of a tensor's alternative `names` for which Bridge has a mapping."""
        with _one_rank():
            for name in names:
                if self._registry.megatron_to_hf_lookup(name):
                    return name
        raise ModelRefused(
            f"Megatron Bridge does not convert {names[0]} of a {self._hf_config.model_type} model. "
            "Remove the setting that adds this tensor from model.megatron."
        )

    def from_hf(self, name: str, like: Tensor, stored: Mapping[str, Tensor]) -> Tensor:
        """Return megatron-core's tensor `name`, converted from the `stored` Hugging Face tensors.

        Raises KeyError if a tensor that is needed is missing from `stored`.
        """
        with _one_rank():
            (converted,) = self._bridge.stream_weights_hf_to_megatron(
                self._hf_config, [], [self._task(name, like)], hf_state_dict=stored
            )
        weight: Tensor = converted.weight
        return weight

    def to_hf(self, tensors: Iterable[tuple[str, Tensor]]) -> dict[str, Tensor]:
        """Convert megatron-core's tensors to Hugging Face's. Pass a layer's experts in one call."""
        with _one_rank():
            converted = self._bridge.stream_weights_megatron_to_hf(
                [SimpleNamespace(config=self._config)],
                self._hf_config,
                show_progress=False,
                conversion_tasks=[self._task(*named) for named in tensors],
                merge_adapter_weights=False,
            )
            return dict(converted)

    def _task(self, name: str, values: Tensor) -> Any:
        from megatron.bridge.models.conversion.model_bridge import WeightConversionTask

        # A mapping asks the module for its configuration, its weight, and how that is sharded.
        module: Any = nn.Module()
        module.config = self._config
        module.tensor_model_parallel = False
        for attribute in ("weight", name.rpartition(".")[2].rstrip("0123456789")):
            setattr(module, attribute, nn.Parameter(values, requires_grad=False))
        mapping = self._registry.megatron_to_hf_lookup(name)
        return WeightConversionTask(
            name, name, mapping, megatron_module=module, param_weight=values
        )


def _one_rank() -> AbstractContextManager[Any]:
    """Hide Megatron's process groups, so that Bridge converts weights without sharding them."""
    return patch("megatron.core.parallel_state.is_initialized", bool)


def _bridge_of(config: Mapping[str, Any]) -> Any:
    kind = config.get("model_type")
    classes = config.get("architectures") or ()
    if not has_bridge():
        raise ModelRefused(
            f"This {kind} model needs Megatron Bridge, which is not installed here. Run this "
            "command in the job's environment."
        )
    from megatron.bridge import AutoBridge
    from transformers import CONFIG_MAPPING, PretrainedConfig

    if not any(name in AutoBridge.list_supported_models() for name in classes):
        raise ModelRefused(
            f"model.hf: Neither everstep nor the installed Megatron Bridge knows the architecture "
            f"{kind} (architectures: {list(classes)}). See docs/families.md, or describe the model "
            "with model.megatron or model.provider."
        )
    # The code that comes with a model is never run, so its configuration is read as plain keys.
    reader: Any = CONFIG_MAPPING[kind] if kind in CONFIG_MAPPING else PretrainedConfig  # noqa: SIM401
    return AutoBridge.from_hf_config(reader.from_dict(without_mtp(config)))


def _provider_of(bridge: Any) -> Any:
    found = bridge.to_megatron_provider(load_weights=False)
    for name, value in {**FOR_GPUS, **dict.fromkeys(_FAST_PATHS, False)}.items():
        setattr(found, name, value)
    found.params_dtype = torch.float32
    found.bf16 = False
    found.fp16 = False
    return found
