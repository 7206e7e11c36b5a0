"""The inputs that define a model, in megatron-core's names. They also key the metadata cache."""

from __future__ import annotations

from typing import Any

import msgspec

from everstep.trainer.config.bridged import BRIDGE_MODEL
from everstep.trainer.config.run import RunConfig
from everstep.trainer.config.script import Script


class Request(msgspec.Struct, frozen=True):
    """The settings and provider function that define a model, for building or inspecting it."""

    options: dict[str, Any]
    """Fields of megatron-core's configuration. With a `provider`, they override the provider's
    values."""
    provider: str | None = None
    positions: int = 4096
    """The number of learned position embeddings, unless the configuration sets one."""
    script: Script | None = None
    """The training script that builds the model instead of a provider function, if any."""
    hf_config: str | None = None
    """The config.json of a model that Megatron Bridge provides."""


def request_of(config: RunConfig) -> Request:
    """Return the settings and provider function that define a job's model."""
    model = config.model
    options = {"overlap_p2p_comm": True} | model.megatron | {"vocab_size": config.vocabulary}
    if model.provider is None:
        # None leaves the choice to `ntp.uneven.model.definition.slot_config`.
        options = model.as_megatron() | {"cross_entropy_loss_fusion": None} | options
    has_table = model.provider or options.get("position_embedding_type") == "learned_absolute"
    positions = config.train.seq_length if has_table else 4096
    bridged = model.hf_config if model.provider == BRIDGE_MODEL else None
    return Request(options, model.provider, positions, config.script.called, bridged)
