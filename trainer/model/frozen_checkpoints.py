"""Finds the checkpoints of the frozen loop, a trainer of releases up to 0.9, without torch."""

from __future__ import annotations

import re
from os.path import realpath
from pathlib import Path
from typing import Any

from xxhash import xxh3_64_hexdigest

from everstep.elastic.checkpoint.folder import open_location
from everstep.elastic.checkpoint.ids import CheckpointId
from everstep.elastic.checkpoint.paths import is_in_bucket, path_of
from everstep.elastic.config.paths import located
from everstep.elastic.run_files.earlier_run import read_config
from everstep.trainer.model.megatron_checkpoints import is_checkpoint, save_directory


def holds_frozen_checkpoints(where: str | Path) -> bool:
    """Return whether a run directory, location or checkpoint has only the frozen loop's state.

    Raises OSError, or ImportError for a URL whose package is missing.
    """
    where = absolute(where)
    if "://" not in where and not Path(where).is_dir():
        return False
    if is_checkpoint(path_of(where)) or save_directory(where):
        return False
    return bool(checkpoint_id(Path(where).name)) or any(map(folders, locations_of(where)))


def locations_of(where: str) -> list[str]:
    """Return a run's shared location, and then its node-local directories on this machine.

    Anything but a run directory is a location itself.
    """
    run = Path(where)
    if not (settings := checkpoint_settings(run)):
        return [where]
    location = same = str(settings.get("location", "checkpoints"))
    if "://" not in location:
        location = str(located(location, run).absolute())
        same = realpath(location)
        # A --save directory may have been moved, with the run directory inside it.
        if run.name == "run" and not Path(location).exists() and folders(str(run.parent)):
            location = str(run.absolute().parent)
    if not (local := settings.get("local", {}).get("directory")):
        return [location]
    own = located(local, run).absolute() / xxh3_64_hexdigest(same.encode())
    return [location, *sorted(map(str, own.glob("node*")))]


def checkpoint_id(name: str) -> CheckpointId | None:
    """Parse a directory's name, or return None if it is not the name of a checkpoint."""
    match = re.fullmatch(r"step-(\d+)-g(\d+)", name)
    found = match and CheckpointId(int(match[1]), int(match[2]))
    return found if found and name == f"step-{found.step:09}-g{found.generation}" else None


def folders(location: str) -> dict[str, CheckpointId]:
    """Return the checkpoint directories at a path or URL by name, complete or not, newest first."""
    try:
        if is_in_bucket(location):
            names = [path.name for path in path_of(location).iterdir()]
        else:
            files, root = open_location(location)
            names = [path.rstrip("/").rpartition("/")[2] for path in files.ls(root, detail=False)]
    except FileNotFoundError:
        return {}
    found = [(own.generation, own, name) for name in names if (own := checkpoint_id(name))]
    return {name: own for _, own, name in sorted(found, reverse=True)}


def absolute(where: str | Path) -> str:
    """Return a URL without its last slash, or a resolved path."""
    text = str(where)
    return text.rstrip("/") if "://" in text else str(Path(text).expanduser().resolve())


def checkpoint_settings(run: Path) -> dict[str, Any]:
    """Return the `checkpoint` section of a run's config.yaml, or {} if `run` is no run."""
    section = read_config(run).get("checkpoint")
    return section if isinstance(section, dict) else {}
