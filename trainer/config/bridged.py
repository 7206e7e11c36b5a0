"""Has Megatron Bridge build Hugging Face architectures that everstep lacks. Imports no torch."""

from __future__ import annotations

from collections.abc import Mapping
from importlib.util import find_spec
from typing import Any, Final

from everstep.ntp.layout.model_metadata import ModelRefused
from everstep.trainer.config.hf import is_known, text_model
from everstep.trainer.config.model import ALLOWED_WITH_PROVIDER, ModelConfig

BRIDGE_MODEL: Final = "everstep.trainer.megatron_loop.adapter.bridge_models:provider"
"""The model.provider of a model that Megatron Bridge builds. Only this provider receives
model.hf_config."""


def has_bridge() -> bool:
    """Return whether Megatron Bridge is installed."""
    return bool(find_spec("megatron") and find_spec("megatron.bridge"))


def bridged_settings(config: Mapping[str, Any], own: Mapping[str, Any]) -> dict[str, Any] | None:
    """Return the settings that make Megatron Bridge build the model of a Hugging Face config.json.

    `own` has the job's model settings. Returns None if Bridge is not to build the model. A run that
    began with a Bridge-built model keeps using Bridge. Raises ModelRefused.
    """
    if own.get("provider") != BRIDGE_MODEL and (is_known(config) or not has_bridge()):
        return None
    usual = ModelConfig().model_dump()
    text = text_model(config)
    if sizes := sorted(
        n for n in own.keys() & usual.keys() - ALLOWED_WITH_PROVIDER if own[n] != usual[n]
    ):
        raise ModelRefused(
            f"Megatron Bridge builds a {text.get('model_type')} from its config.json alone, so "
            f"model.{sizes[0]} would be ignored. Change it in a copy of the config.json instead."
        )
    return {"provider": BRIDGE_MODEL, "vocab_size": text["vocab_size"]}
