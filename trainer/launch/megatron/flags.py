"""Builds the job file of a script that runs on Megatron's loop, without loading torch."""

from __future__ import annotations

from typing import Any, Final

import msgspec

from everstep.elastic.config.health import PAIRS
from everstep.elastic.launch.code import Code
from everstep.ntp.layout.model_metadata import ModelRefused
from everstep.trainer.config.megatron_checks import disagreements
from everstep.trainer.config.megatron_defaults import CHECKPOINT, HEALTH
from everstep.trainer.config.run import RunConfig
from everstep.trainer.config.script import SCRIPT_MODEL, Script
from everstep.trainer.launch.job_code import final_code
from everstep.trainer.launch.script_job import job_name, open_script, use_checkout
from everstep.trainer.model.in_subprocess import run_in_subprocess
from everstep.trainer.script import snapshot

READING: Final = "everstep.trainer.inspection.megatron_script"


class Flags(msgspec.Struct, frozen=True, tag="Flags"):
    """The result of reading a script's flags for Megatron's loop."""

    settings: dict[str, dict[str, Any]]
    """The sections of the job file that follow from the script's flags."""
    notes: list[str]
    files: tuple[str, ...]
    """The files of the modules that the script imported."""
    search_path: tuple[str, ...]
    """`sys.path` as the script left it."""
    missing: str = ""
    """A phrase that says what this machine lacks to run the script's flags, or an empty string."""


def read_flags(script: Script) -> Flags:
    """Have Megatron parse and validate the flags of a script. Raises ModelRefused."""
    use_checkout(script.path, any_version=True)
    return run_in_subprocess(
        f"{READING}:read", msgspec.json.encode(script), Flags, f"reading {script.path}"
    )


def job_settings(script: Script, flags: Flags, health: dict[str, Any]) -> dict[str, Any]:
    """Return the job file's settings for a script's flags, without the ``cluster`` section.

    `health` has the user's overrides of the ``health`` section.
    """
    found = flags.settings
    return {
        "job": job_name(script.path),
        **found,
        "script": script.settings() | found["script"] | {"loop": "megatron"},
        "model": {"provider": SCRIPT_MODEL},
        "data": {"kind": "script"},
        "checkpoint": found["checkpoint"] | CHECKPOINT,
        "health": _deadlines(health),
    }


def config_of_flags(script: Script, flags: Flags) -> RunConfig:
    """Return the job configuration that a Megatron script's flags imply, without any overrides."""
    settings = job_settings(script, flags, {})
    # Any cluster with enough devices will do.
    settings["cluster"] = {"nodes": settings["script"]["world_size"], "devices_per_node": 1}
    return RunConfig.model_validate(settings)


def check_against_flags(config: RunConfig, script: Script, flags: Flags) -> None:
    """Raise ModelRefused if job settings contradict the script's flags, which Megatron follows."""
    if problems := list(disagreements(config, config_of_flags(script, flags))):
        raise ModelRefused("\n".join(problems))


def job_code(config: RunConfig) -> Code | None:
    """Return the frozen copy of the user's source files that the job runs. Raises ModelRefused.

    Finding the imported files requires running the script. That run is skipped if this process or
    another process of the job has already collected all files.
    """
    script = config.script.called
    assert script is not None
    open_script(script.path)
    if (kept := snapshot.current()) is not None and kept.is_complete:
        return final_code((), ())
    flags = read_flags(script)
    check_against_flags(config, script, flags)
    return final_code(flags.files, flags.search_path)


def _deadlines(given: dict[str, Any]) -> dict[str, float]:
    """Return the default timeouts for Megatron's loop, adjusted to the timeouts that the user set.

    Some timeouts must be at least a certain multiple of others, so a default is raised or lowered
    to keep that ratio.
    """
    seconds = dict(HEALTH)
    numbers = {name: value for name, value in given.items() if isinstance(value, int | float)}
    for longer, ratio, shorter in PAIRS:
        if longer in seconds and shorter in numbers:
            seconds[longer] = max(seconds[longer], ratio * numbers[shorter])
        if shorter in seconds and longer in numbers:
            seconds[shorter] = min(seconds[shorter], numbers[longer] / ratio)
    return seconds
