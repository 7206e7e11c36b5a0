"""Chooses one of the frozen loop's checkpoints, without importing torch."""

from __future__ import annotations

from pathlib import Path

from everstep.elastic.checkpoint.folder import join
from everstep.trainer.model.frozen_checkpoints import (
    absolute,
    checkpoint_id,
    checkpoint_settings,
    folders,
    locations_of,
)
from everstep.trainer.tools.migration.manifest import DamagedCheckpoint, read_manifest


def checkpoint_of(where: str | Path, step: int | None) -> str:
    """Return the newest checkpoint of `step`, or of any step. Raises ValueError or OSError.

    A checkpoint that the run's `checkpoint.ignore` names is chosen only for its own step.
    """
    where = absolute(where)
    if own := checkpoint_id(Path(where).name):
        if step not in (None, own.step):
            raise ValueError(
                f"{where} is a checkpoint of step {own.step}, not {step}. Remove --step."
            )
        return where
    location = locations_of(where)[0]
    run = run_of(where)
    ignored = checkpoint_settings(run).get("ignore", ()) if run else ()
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
    path = Path(absolute(where))
    if checkpoint_id(path.name):
        path = path.parent
    return next(filter(checkpoint_settings, (path, path / "run", path.parent)), None)


def _is_complete(location: str, name: str) -> bool:
    try:
        read_manifest(join(location, name))
    except (FileNotFoundError, DamagedCheckpoint):
        return False
    return True
