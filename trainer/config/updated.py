"""Applies an `everstep update` to a job's settings, and lists what may change."""

from __future__ import annotations

import json
from collections.abc import Mapping
from functools import reduce
from operator import getitem
from typing import Any, Final

from everstep.elastic.config.log_names import renamed_logs, with_log_names
from everstep.elastic.config.operating import of_section
from everstep.elastic.protocol.updates import Update
from everstep.trainer.config.megatron import WhyNot
from everstep.trainer.config.run import RunConfig

BY_USER: Final = (
    "script.path",
    "parallel.min_replicas",
    "megatron.damaged_replicas",
    "megatron.max_snapshot_overhead",
    "megatron.network_gbps",
    "megatron.warm_up",
    "train.batch_tolerance",
)
"""The settings that `update --set` changes by restarting the ranks. Those in `OPERATING` need no
restart, and all others are read only at a launch."""
BY_FLAGS: Final = (
    "train.steps",
    "train.global_batch_size",
    "train.batch_ramp",
    "train.micro_batch_size",
    "train.seq_length",
    "checkpoint.every_steps",
    "megatron.microbatch_group",
    "megatron.neighbors",
    "megatron.neighbors_share_host",
    "megatron.deterministic",
    "megatron.cuda_graphs",
    "megatron.skips_count_from",
    "megatron.guests",
    *(f"megatron.why_not.{it}" for it in WhyNot.model_fields if it not in ("hooks", "snapshots")),
)
"""The settings that follow from the script's flags and that `everstep update` may change, because
no in-memory snapshot depends on them."""


def value_of(config: RunConfig, name: str) -> Any:
    """Return the JSON value of the setting with this dotted name."""
    section, *keys = name.split(".")
    return reduce(getitem, keys, getattr(config, section).model_dump(mode="json"))


def with_settings(config: RunConfig, settings: dict[str, Any]) -> RunConfig:
    """Return the configuration with new values, given by dotted names. Raises ValueError."""
    tree = config.model_dump(mode="json")
    for name, value in settings.items():
        *sections, setting = name.split(".")
        reduce(getitem, sections, tree)[setting] = value
    # The dump has no password.
    return RunConfig.model_validate(tree | {"store": config.store})


def updated(config: RunConfig, update: Update | None) -> RunConfig:
    """Return `config` with an `everstep update` applied."""
    if update is None:
        return config
    settings = json.loads(update.settings)
    if (arguments := settings.get("script.arguments")) is not None:
        # These are the arguments of the node that checked the update.
        own = config.script.arguments
        of_node = set(renamed_logs(arguments, own)).difference(update.renamed_logs)
        settings["script.arguments"] = with_log_names(arguments, own, of_node)
    return with_settings(config, settings)


def operated(config: RunConfig, operating: Mapping[str, Any]) -> RunConfig:
    """Return `config` with operating settings that the job has accepted. This cannot fail."""
    sections = {name.partition(".")[0] for name in operating}
    changed = {
        name: getattr(config, name).model_copy(update=of_section(name, operating))
        for name in sections
    }
    return config.model_copy(update=changed)


def changed_settings(before: RunConfig, after: RunConfig) -> dict[str, Any]:
    """Return the dotted name and new value of each updatable setting that differs in `after`."""
    names = ("script.arguments", *BY_USER, *BY_FLAGS)
    values = {name: value_of(after, name) for name in names}
    return {name: value for name, value in values.items() if value != value_of(before, name)}
