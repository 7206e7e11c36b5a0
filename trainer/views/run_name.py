"""The name under which a run is shown. Its keys in the store and its metrics use the job's name."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from everstep.elastic.run_files.run_dir import JOURNAL
from everstep.trainer.config.script import Script, job_name

if TYPE_CHECKING:
    from everstep.trainer.config.run import RunConfig

_ANY_RUNS_FOLDER = re.compile(r"(checkpoint|ckpt|output|result|save)s?|saved|out", re.IGNORECASE)


def run_name(job: str, run_dir: Path, config: Mapping[str, Any]) -> str:
    """Return the job's name if the user has chosen it, and otherwise the name of the run's folder.

    `config` has the run's stored settings.
    """
    script = config.get("script") or {}
    default = job_name(Script(script.get("path") or "", (), 1, script.get("module")))
    return folder_name(run_dir) if job in ("", "everstep", default) else job


def name_of(config: RunConfig, run: Path) -> str:
    """Return the name of the run that a command was given as its directory or as a file."""
    if run.is_dir():
        return run_name(config.job, run, {"script": config.script.model_dump()})
    return name_of(config, run.parent) if run.with_name(JOURNAL).exists() else config.job


def folder_name(run_dir: Path) -> str:
    """Return `llama` for llama and llama/run, and `llama/ckpt` for llama/ckpt/run."""
    folder = named_folder(run_dir)
    is_vague = _ANY_RUNS_FOLDER.fullmatch(folder.name)
    return str(Path(folder.parent.name, folder.name)) if is_vague else folder.name or str(folder)


def named_folder(run_dir: Path) -> Path:
    """Return the folder that the user has named, which is --save for the default run directory."""
    # A link keeps its own name, which is the one that the user knows.
    folder = Path(os.path.abspath(run_dir))  # noqa: PTH100
    return folder.parent if folder.name == "run" else folder


def distinct_names(names: Mapping[Path, str]) -> dict[Path, str]:
    """Tell runs of the same name apart, by as much of the end of their paths as that takes."""
    found = dict(names)
    for name in set(names.values()):
        folders = {path: named_folder(path) for path, other in names.items() if other == name}
        if len(folders) == 1:
            continue
        for length in range(1, max(len(folder.parts) for folder in folders.values()) + 1):
            ends = {path: str(Path(*folder.parts[-length:])) for path, folder in folders.items()}
            if len(set(ends.values())) == len(ends):
                break
        else:
            ends = {path: str(path) for path in folders}
        found |= {
            path: end if end.endswith(name) else f"{name} ({end})" for path, end in ends.items()
        }
    return found
