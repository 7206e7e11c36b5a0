"""What the launcher learns of a script, without loading torch."""

from __future__ import annotations

import os
import re
import sys
from contextlib import suppress
from importlib.metadata import version
from pathlib import Path
from typing import Any

import msgspec

from everstep.ntp.layout.model_metadata import ModelRefused
from everstep.trainer.config.run import RunConfig
from everstep.trainer.config.script import Script
from everstep.trainer.launch.job_code import keep_script
from everstep.trainer.model.in_subprocess import run_in_subprocess
from everstep.trainer.model.metadata import inspect_model, model_metadata
from everstep.trainer.script import snapshot

READING = "everstep.trainer.inspection.script"


class Read(msgspec.Struct, frozen=True):
    """The sections of a job file, and what has another meaning here or none."""

    settings: dict[str, Any]
    notes: list[str]


class Tried(msgspec.Struct, frozen=True):
    """Fingerprints of the data, names of the metrics, and settings of the model. `files` are those
    of the modules that the script imported, and `search_path` is `sys.path` as it left it.
    `loss_draws`: its loss function uses the global random generators."""

    data: str
    valid: str | None
    metrics: tuple[str, ...]
    model: dict[str, str]
    files: tuple[str, ...]
    search_path: tuple[str, ...]
    loss_draws: bool


def open_script(path: str) -> None:
    """Take the snapshot of a script, before it is read. Raises ModelRefused."""
    keep_script(path)
    if not snapshot.exists(path):
        raise ModelRefused(f"{path} is no file; give the path of a Python script")


def job_name(path: str) -> str:
    """The name of a script's job."""
    return re.sub("[^a-z0-9]+", "-", Path(path).stem.lower())[:63].strip("-") or "script"


def read_script(script: Script) -> Read:
    """What a script gives to everstep's loop. Raises ModelRefused."""
    use_checkout(script.path)
    return run_in_subprocess(
        f"{READING}:read", msgspec.json.encode(script), Read, f"reading {script.path}"
    )


def job_of(script: Script, nodes: int, found: Read) -> Read:
    """The job on everstep's loop that a script amounts to."""
    settings: dict[str, Any] = {"job": job_name(script.path), "script": {}} | found.settings
    settings["script"] = msgspec.to_builtins(script) | settings["script"]
    settings.setdefault("data", {})["kind"] = "script"
    if script.world_size:
        places = {"nodes": nodes, "devices_per_node": script.world_size // nodes}
        settings["cluster"] = places | settings.get("cluster", {})
    return Read(settings, found.notes)


def tried(config: RunConfig, checked: bool) -> Tried:
    """Try the data and the loss of a job's script. Raises ModelRefused."""
    question = config.model_dump_json(include={"script", "model", "train", "data", "parallel"})
    found = run_in_subprocess(
        f"{READING}:trial", question.encode(), Tried, "opening the script's data"
    )
    if found.loss_draws:
        print(
            "WARNING: the loss function uses the global random generators, which everstep seeds "
            "for each sample, so no data is read ahead; give it a torch.Generator of its own",
            file=sys.stderr,
        )
    # A script may make its model of what the cache cannot see, such as the environment.
    if found.model != model_metadata(config, checked=checked).settings:
        inspect_model(config, checked)
    return found


def use_checkout(script: str, *, any_version: bool = False) -> None:
    """Have all processes import the Megatron that lies beside a script, as Python would.

    Raises ModelRefused if that is another version than the installed one, unless `any_version` will
    do, as it does on Megatron's own loop.
    """
    folder = snapshot.script_folder(script)
    info = folder / "megatron/core/package_info.py"
    chosen = filter(None, os.environ.get("PYTHONPATH", "").split(os.pathsep))
    if not snapshot.exists(info) or folder in (Path(each).resolve() for each in chosen):
        return
    text = snapshot.source(info).decode()
    theirs = ".".join(re.findall(r"^(?:MAJOR|MINOR|PATCH) = (\d+)", text, re.M))
    with suppress(ImportError):
        if not any_version and not (installed := version("megatron-core")).startswith(theirs):
            raise ModelRefused(
                f"{folder} has Megatron {theirs}, and megatron-core {installed} is installed; "
                f"install {theirs}, or choose the checkout's with PYTHONPATH={folder}"
            )
    if sys.path[0] != str(folder):
        sys.path.insert(0, str(folder))
