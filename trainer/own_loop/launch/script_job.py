"""Reads and tests a script for everstep's loop in a subprocess, so the launcher needs no torch."""

from __future__ import annotations

import os
import sys
from contextlib import suppress
from importlib.metadata import version
from pathlib import Path
from typing import Any

import msgspec

from everstep.ntp.layout.model_metadata import ModelRefused
from everstep.trainer.config.run import RunConfig
from everstep.trainer.config.script import Script, job_name
from everstep.trainer.config.versions import PACKAGE_INFO, check_own_loop_versions, megatron_version
from everstep.trainer.model.in_subprocess import run_in_subprocess
from everstep.trainer.own_loop.model.metadata import inspect_model, model_metadata
from everstep.trainer.script import code_archive

READING = "everstep.trainer.own_loop.inspection.script"


class Read(msgspec.Struct, frozen=True):
    """The job file sections derived from a script, and notes on ignored or reinterpreted flags."""

    settings: dict[str, Any]
    notes: list[str]


class Tried(msgspec.Struct, frozen=True):
    """The result of a test run of a script's datasets and loss function."""

    data: str
    """The fingerprint of the training data. `valid` is that of the validation data."""
    valid: str | None
    metrics: tuple[str, ...]
    """The names of the metrics that the loss function returns."""
    model: dict[str, str]
    """The settings of the model that the script built."""
    files: tuple[str, ...]
    """The files of the modules that the script imported."""
    search_path: tuple[str, ...]
    """`sys.path` as the script left it."""
    loss_draws: bool
    """Whether the loss function uses the global random generators."""


def read_script(script: Script) -> Read:
    """Run a script in a subprocess, and return its settings. Raises ModelRefused."""
    if not script.is_plain:
        raise ModelRefused(
            "everstep's loop does not take -m, --no-python or --numa-binding. Give the path of a "
            "Python script, or use `everstep megatron --loop megatron`."
        )
    use_checkout(script.path)
    check_own_loop_versions()
    return run_in_subprocess(
        f"{READING}:read", msgspec.json.encode(script), Read, f"reading {script.path}"
    )


def job_of(script: Script, nodes: int, found: Read) -> Read:
    """Complete the settings that were read from a training script (`found`) into a job file.

    This adds the job's name, the script's command line and the cluster size, for a job on
    everstep's own training loop.
    """
    settings: dict[str, Any] = {"job": job_name(script), "script": {}} | found.settings
    settings["script"] = script.settings() | settings["script"]
    settings.setdefault("data", {})["kind"] = "script"
    if script.world_size:
        cluster = {"nodes": nodes, "devices_per_node": script.world_size // nodes}
        settings["cluster"] = cluster | settings.get("cluster", {})
    return Read(settings, found.notes)


def tried(config: RunConfig, checked: bool) -> Tried:
    """Open the data of a job's script, and test its loss function. Raises ModelRefused."""
    question = config.model_dump_json(include={"script", "model", "train", "data", "parallel"})
    found = run_in_subprocess(
        f"{READING}:trial", question.encode(), Tried, "opening the script's data"
    )
    if found.loss_draws:
        print(
            "WARNING: The loss function uses the global random generators, which everstep seeds "
            "for each sample, so no data is read ahead. Give the loss function its own "
            "torch.Generator.",
            file=sys.stderr,
        )
    # A script's model may depend on inputs that the cache cannot see, such as the environment.
    if found.model != model_metadata(config, checked=checked).settings:
        inspect_model(config, checked)
    return found


def use_checkout(script: str) -> None:
    """Make all processes import the Megatron checkout next to a script, as Python would.

    Raises ModelRefused if the checkout's version differs from the installed one. Only
    everstep's loop needs this, because it imports Megatron before the script does.
    """
    folder = code_archive.script_folder(script)
    info = folder / PACKAGE_INFO
    chosen = filter(None, os.environ.get("PYTHONPATH", "").split(os.pathsep))
    if not code_archive.exists(info) or folder in (Path(entry).resolve() for entry in chosen):
        return
    theirs = megatron_version(code_archive.source(info).decode())
    with suppress(ImportError):
        if not (installed := version("megatron-core")).startswith(theirs):
            raise ModelRefused(
                f"{folder} has Megatron {theirs}, but megatron-core {installed} is installed. "
                f"Install version {theirs}, or select the checkout with PYTHONPATH={folder}."
            )
    if sys.path[0] != str(folder):
        sys.path.insert(0, str(folder))
