"""The settings of a job on Megatron's loop that `everstep update` may change."""

from __future__ import annotations

import json
from typing import Any, Final

from everstep.elastic.protocol.updates import Update
from everstep.trainer.config.run import RunConfig

BY_USER: Final = (
    "script.path",
    "parallel.min_replicas",
    "megatron.damaged_replicas",
    "megatron.network_gbps",
)
"""Those that --set takes. All others are read when controllers and agents start."""
BY_FLAGS: Final = (
    "train.steps",
    "train.global_batch_size",
    "train.batch_ramp",
    "train.micro_batch_size",
    "train.seq_length",
    "checkpoint.every_steps",
    "megatron.microbatch_group",
    "megatron.why_not_fewer",
    "megatron.guests",
)
"""Those that follow from the script's flags, and on which no snapshot depends."""


def value_of(config: RunConfig, name: str) -> Any:
    """A setting by its dotted name, as JSON has it."""
    section, setting = name.split(".")
    return getattr(config, section).model_dump(mode="json")[setting]


def with_settings(config: RunConfig, settings: dict[str, Any]) -> RunConfig:
    """The configuration with other values, by their dotted names. Raises ValueError."""
    tree = config.model_dump(mode="json")
    for name, value in settings.items():
        section, setting = name.split(".")
        tree[section][setting] = value
    # The dump has no password.
    return RunConfig.model_validate(tree | {"store": config.store})


def updated(config: RunConfig, update: Update | None) -> RunConfig:
    """The configuration of a job that was started with `config`, after an update."""
    return with_settings(config, json.loads(update.settings)) if update else config


def changed_settings(before: RunConfig, after: RunConfig) -> dict[str, Any]:
    """The values that `with_settings` needs to make the one of the other."""
    names = ("script.arguments", *BY_USER, *BY_FLAGS)
    values = {name: value_of(after, name) for name in names}
    return {name: value for name, value in values.items() if value != value_of(before, name)}
