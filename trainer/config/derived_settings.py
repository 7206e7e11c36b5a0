"""Exchanges a job's *derived settings*, which follow from its script."""

from __future__ import annotations

import json
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final

from everstep.elastic.config.base import CONTROL_CHARACTERS, LONGEST_TEXT, MAX_STEPS
from everstep.elastic.protocol.messages import Relaunch
from everstep.trainer.config.file import ConfigError, explained, merged
from everstep.trainer.config.from_flags import is_derived
from everstep.trainer.config.megatron import is_same_folder, reason_in
from everstep.trainer.config.run import RunConfig

Sections = dict[str, dict[str, Any]]
_NEED_HOOKS: Final = (
    ("data", "leave_out"),
    ("parallel", "min_replicas"),
    ("parallel", "max_replicas"),
    ("rerun", "on_correct_result"),
    ("train", "batch_tolerance"),
)
"""The user's settings that a job gives up with its hooks, once it has nothing left to skip."""


def derived_without_hooks(
    ranks: int, why: str, save: str | None = None, *, resumes: bool = False
) -> Sections:
    """Return the derived settings of a job that everstep can only restart: a replica per rank.

    If its --save is known, `resumes` says whether the command loads the newest checkpoint there.
    """
    why_not = {"hooks": _as_setting(why), "fewer_replicas": "everstep only restarts its command"}
    megatron: dict[str, Any] = {"why_not": why_not}
    if save:
        megatron |= {"plain_save": save, "resumes_by_itself": resumes}
    return {
        "script": {"world_size": ranks},
        "parallel": {"tensor": 1, "pipeline": 1, "replicas": ranks},
        "megatron": megatron,
        # The planner needs some batch.
        "train": {
            "steps": MAX_STEPS,
            "global_batch_size": ranks,
            "micro_batch_size": 1,
            "seq_length": 1,
        },
        "checkpoint": {"every_seconds": None},
    }


def derived_in(settings: Mapping[str, Any]) -> Sections:
    """Return the derived ones among a job's settings, such as those in a run's config.yaml."""
    derived: Sections = {"script": {"world_size": settings["script"]["world_size"]}}
    for section in "parallel", "megatron", "train", "checkpoint":
        values = settings.get(section, {}).items()
        derived[section] = {name: it for name, it in values if is_derived(f"{section}.{name}")}
    if derived["checkpoint"].get("every_steps") is None:
        derived["checkpoint"]["every_seconds"] = None
    return derived


def settings_of_hooks(settings: Mapping[str, Any]) -> Sections:
    """Return those of a job's settings that change when it loses its hooks."""
    found = derived_in(settings)
    for section, name in _NEED_HOOKS:
        found.setdefault(section, {})[name] = settings[section][name]
    return found


def derived_for_size(earlier: Mapping[str, Any], ranks: int) -> Sections | None:
    """Return a hooked run's derived settings for so many ranks, if these make whole replicas."""
    derived = derived_in(earlier)
    derived["megatron"].pop("facts_from", None)
    parallel = derived["parallel"]
    derived["script"]["world_size"] = ranks
    parallel["replicas"], rest = divmod(ranks, parallel["tensor"] * parallel["pipeline"])
    return derived if ranks and not rest else None


def with_derived(config: RunConfig, derived: Sections, source: str) -> RunConfig:
    """Return the job with these `derived` settings in place of its own. Raises ConfigError."""
    settings = config.model_dump(mode="json")
    for section, names in derived_in(settings).items():
        for name in names:
            del settings[section][name]
    if reason_in(derived, "hooks") and source != "read":
        for section, name in _NEED_HOOKS:
            del settings[section][name]
    settings = merged(settings, derived)
    settings["megatron"]["facts_from"] = source
    with explained(f"The job that the ranks have found in {config.script.path}"):
        # The dump has no password.
        return RunConfig.model_validate(settings | {"store": config.store})


def relaunched(config: RunConfig, request: Relaunch) -> RunConfig:
    """Return the job that `request` asks for, whatever was derived so far. Raises ConfigError."""
    if request.settings:
        settings = json.loads(request.settings)
        return with_derived(config, settings, settings["megatron"].get("facts_from", "read"))
    if request.derived:
        return with_derived(config, json.loads(request.derived), "ranks")
    return _without_hooks(config, request.reason, "ranks", request.error)


def _as_setting(reason: str) -> str:
    """Fit a reason that quotes any error into a setting, and keep the remedy at its end."""
    line = CONTROL_CHARACTERS.sub(" ", reason)
    kept = LONGEST_TEXT // 3
    return line if len(line) <= LONGEST_TEXT else f"{line[:kept]} ... {line[-kept:]}"


def _without_hooks(config: RunConfig, why: str, source: str, error: str = "") -> RunConfig:
    save = config.megatron.plain_save
    resumes = config.megatron.resumes_by_itself
    if config.checkpoint.is_on:
        save = config.checkpoint.location
        load = config.megatron.load
        resumes = is_same_folder(load.folder, save) and not (load.step or load.renumbers)
    derived = derived_without_hooks(config.parallel.devices, why, save, resumes=resumes)
    derived["megatron"]["error_with_hooks"] = _as_setting(error) or None
    return with_derived(config, derived, source)


def with_earlier_correction(config: RunConfig, earlier: Mapping[str, Any]) -> RunConfig:
    """Keep what ranks have corrected in the `earlier` settings, if the command is the same.

    A requeue would otherwise be misread again, or run into the same error of the hooks.
    """
    was_corrected = earlier.get("megatron", {}).get("facts_from", "read") != "read"
    if (
        not was_corrected
        or config.megatron.why_no_hooks
        or not config.script.is_command_of(earlier)
    ):
        return config
    # The batch may not suit another number of GPUs.
    with suppress(ConfigError):
        if why := reason_in(earlier, "hooks"):
            return _without_hooks(config, why, "earlier_ranks")
        if derived := derived_for_size(earlier, config.parallel.devices):
            return with_derived(config, derived, "earlier_ranks")
    return config


def with_derived_of(config: RunConfig, settings: Mapping[str, Any]) -> RunConfig:
    """Give a process that joins a job the derived ones among that job's `settings`."""
    if not config.script.is_command_of(settings):
        return config
    return with_derived(
        config, derived_in(settings), settings["megatron"].get("facts_from", "read")
    )
