"""Finds the checkpoint that a path refers to. This module does not import torch."""

from __future__ import annotations

import re
from pathlib import Path

from everstep.elastic.checkpoint.paths import path_of
from everstep.trainer.config.errors import InputRefused
from everstep.trainer.model.megatron_checkpoints import (
    SNAPSHOT,
    TORCH_DIST,
    is_checkpoint,
    save_directory,
    stored_at,
    stored_in,
)


def hf_model(where: str | Path) -> str | None:
    """Return the Hugging Face model that `where` names as ``hf:NAME``, if it does."""
    found = re.fullmatch("hf:(?!//)(.+)", str(where))
    return found[1] if found else None


def hf_folder(where: str | Path) -> Path | None:
    """Return the local folder that `where` names, if it has a Hugging Face model and no run."""
    path = Path(hf_model(where) or where).expanduser().resolve()
    is_model = (path / "config.json").exists() and not (is_checkpoint(path) or save_directory(path))
    return path if is_model else None


def find_checkpoint(where: str | Path, step: int | None = None) -> Path:
    """Return the directory of iteration `step`, or of the latest. Raises ValueError or OSError.

    `where` is a run directory, the --save directory, or one iteration.
    """
    path = path_of(where).expanduser().resolve()
    if is_checkpoint(path) or save_directory(path):
        return _iteration(path, step)
    if hf_model(where) or (path / "config.json").exists():
        raise InputRefused(
            f"{where} is a Hugging Face model, not a checkpoint. To make one of it, run `everstep "
            f"checkpoint export hf:{hf_model(where) or where} OUT --to torch_dist`."
        )
    if not path.is_dir():
        raise InputRefused(
            f"{where} is not a directory. Give a run directory or a checkpoint directory."
        )
    raise InputRefused(f"{path} has no checkpoint. Give the directory of a run that saved one.")


def _iteration(path: Path, step: int | None) -> Path:
    """Return the directory of a Megatron iteration, which must have the format torch_dist."""
    if (save := save_directory(path)) is None or is_checkpoint(path):
        if step not in (None, (stored := stored_at(path)).iteration):
            raise InputRefused(
                f"{path} is a checkpoint of iteration {stored.iteration}, not {step}. Remove "
                "--step."
            )
    else:
        kept = [entry for entry in stored_in(save) if entry.format != SNAPSHOT]
        found = [e for e in kept if (e.is_newest if step is None else e.iteration == step)]
        complete = [entry.iteration for entry in kept if entry.is_complete]
        if not found and step is not None and complete:
            listed = ", ".join(map(str, sorted(set(complete))))
            raise InputRefused(
                f"{save} has no checkpoint of iteration {step}. Set --step to one of these: "
                f"{listed}."
            )
        if not found:
            raise InputRefused(f"{save} has no complete Megatron checkpoint.")
        stored = found[0]
    if stored.format != TORCH_DIST:
        state = f"has the format {stored.format}" if stored.format else "is incomplete"
        raise InputRefused(
            f"{stored.folder} {state}, but everstep reads only torch_dist checkpoints. Save it in "
            "Megatron with --ckpt-format torch_dist."
        )
    return stored.folder
