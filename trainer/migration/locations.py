"""Finds the frozen loop's checkpoints, without importing torch."""

from __future__ import annotations

from os.path import realpath
from pathlib import Path
from typing import Any

from xxhash import xxh3_64_hexdigest

from everstep.elastic.checkpoint.folder import join
from everstep.elastic.checkpoint.paths import path_of
from everstep.elastic.config.paths import located
from everstep.elastic.run_files.earlier_run import read_config
from everstep.trainer.migration.manifest import (
    DamagedCheckpoint,
    checkpoint_id,
    folders,
    read_manifest,
)
from everstep.trainer.model.megatron_checkpoints import is_checkpoint, save_directory


def holds_frozen_checkpoints(where: str | Path) -> bool:
    """Return whether a run directory, location or checkpoint has only the frozen loop's state.

    Raises OSError, or ImportError for a URL whose package is missing.
    """
    where = _absolute(where)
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
    if not (settings := _settings(run)):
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


def checkpoint_of(where: str | Path, step: int | None) -> str:
    """Return the newest checkpoint of `step`, or of any step. Raises ValueError or OSError.

    A checkpoint that the run's `checkpoint.ignore` names is chosen only for its own step.
    """
    where = _absolute(where)
    if own := checkpoint_id(Path(where).name):
        if step not in (None, own.step):
            raise ValueError(
                f"{where} is a checkpoint of step {own.step}, not {step}. Remove --step."
            )
        return where
    location = locations_of(where)[0]
    run = run_of(where)
    ignored = _settings(run).get("ignore", ()) if run else ()
    kept = {name: own for name, own in folders(location).items() if _is_complete(location, name)}
    for name in sorted(kept, key=lambda name: name in ignored):
        if kept[name].step == step or (step is None and name not in ignored):
            return join(location, name)
    if not kept:
        raise ValueError(
            f"{location} has no complete checkpoint. If `everstep checkpoint ls` shows one on a "
            "node's disk, give its directory."
        )
    which = "that is not ignored" if step is None else f"of step {step}"
    steps = ", ".join(map(str, sorted({found.step for found in kept.values()})))
    raise ValueError(f"{location} has no checkpoint {which}. Set --step to one of these: {steps}.")


def run_of(where: str | Path) -> Path | None:
    """Return the run directory that `where` is, or that lies next to its checkpoints."""
    path = Path(_absolute(where))
    if checkpoint_id(path.name):
        path = path.parent
    return next(filter(_settings, (path, path / "run", path.parent)), None)


def _is_complete(location: str, name: str) -> bool:
    try:
        read_manifest(join(location, name))
    except (FileNotFoundError, DamagedCheckpoint):
        return False
    return True


def _absolute(where: str | Path) -> str:
    text = str(where)
    return text.rstrip("/") if "://" in text else str(Path(text).expanduser().resolve())


def _settings(run: Path) -> dict[str, Any]:
    """Return the `checkpoint` section of a run's config.yaml, or {} if `run` is no run."""
    section = read_config(run).get("checkpoint")
    return section if isinstance(section, dict) else {}
