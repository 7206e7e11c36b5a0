"""Finds the checkpoint that a path refers to. This module does not import torch."""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

from everstep.elastic.checkpoint.folder import list_checkpoints
from everstep.elastic.checkpoint.manifest import checkpoint_id
from everstep.elastic.checkpoint.megatron_tracker import TRACKER
from everstep.elastic.config.limits import read_limited
from everstep.ntp.layout.model_metadata import ModelRefused
from everstep.trainer.config.file import load
from everstep.trainer.model.megatron_checkpoints import (
    SNAPSHOT,
    TORCH_DIST,
    is_checkpoint,
    save_directory,
    stored_at,
    stored_in,
)

CONFIG = "config.yaml"


@dataclass(frozen=True, slots=True)
class FoundCheckpoint:
    """The directory of one everstep or Megatron checkpoint.

    `run` is the run directory that belongs to the checkpoint, judging by its location.
    """

    folder: str
    is_megatrons: bool = False
    run: Path | None = None


def hf_model(where: str | Path) -> str | None:
    """Return the Hugging Face model that `where` names as ``hf:NAME``, if it does."""
    found = re.fullmatch("hf:(?!//)(.+)", str(where))
    return found[1] if found else None


def find_checkpoint(where: str | Path, step: int | None = None) -> FoundCheckpoint:
    """Find the checkpoint of `step`, or the latest checkpoint. Raises ValueError or OSError.

    `where` is a run directory, a checkpoint location such as the --save directory, or one
    checkpoint.
    """
    where = str(where).rstrip("/") or "/"
    if "://" in where:
        return FoundCheckpoint(_of_step(where, (), step))
    if hf_model(where):
        raise _not_a_checkpoint(where)
    if not (path := Path(where).expanduser().resolve()).is_dir():
        raise ModelRefused(
            f"{where} is not a directory. Give a run directory or a checkpoint directory."
        )
    if is_checkpoint(path) or save_directory(path):
        return FoundCheckpoint(str(_iteration(path, step)), is_megatrons=True)
    if (path / CONFIG).exists():
        settings = load(path / CONFIG).checkpoint.under(path)
        location = settings.location
        # The --save directory may have been moved, with the run directory inside it.
        if path.name == "run" and "://" not in location and not Path(location).exists():
            location = str(path.parent)
        return FoundCheckpoint(_of_step(location, settings.ignore, step), run=path)
    location_path = path.parent if checkpoint_id(path.name) else path
    for run in (location_path / "run", location_path.parent):
        try:
            ignored = load(run / CONFIG).checkpoint.ignore
        except (ValueError, OSError):
            continue  # Other programs have a config.yaml too.
        return FoundCheckpoint(_of_step(str(path), ignored, step), run=run)
    return FoundCheckpoint(_of_step(str(path), (), step))


def _of_step(location: str, ignored: tuple[str, ...], step: int | None) -> str:
    """Return the directory of the latest checkpoint of `step`, or the latest of all if it is None.

    `ignored` has the checkpoint names from the setting `checkpoint.ignore`. Such a checkpoint is
    chosen only if `step` is given and has no other checkpoint.
    """
    if own := checkpoint_id(location.rpartition("/")[2]):
        if step not in (None, own.step):
            raise ModelRefused(
                f"{location} is a checkpoint of step {own.step}, not {step}. Remove --step."
            )
        return location
    kept = sorted(list_checkpoints(location), key=lambda found: found.manifest.id.folder in ignored)
    for found in kept:
        if found.manifest.step == step or (
            step is None and found.manifest.id.folder not in ignored
        ):
            return found.folder
    if not kept and Path(location, "config.json").exists():
        raise _not_a_checkpoint(location)
    if step is None or not kept:
        raise ModelRefused(
            f"{location} has no checkpoint. Give the directory of a run that saved one."
        )
    raise _not_kept(location, "step", step, (found.manifest.step for found in kept))


def _iteration(path: Path, step: int | None) -> Path:
    """Return the directory of a Megatron iteration, which must have the format torch_dist."""
    if (save := save_directory(path)) is None or is_checkpoint(path):
        if step not in (None, (stored := stored_at(path)).iteration):
            raise ModelRefused(
                f"{path} is a checkpoint of iteration {stored.iteration}, not {step}. Remove "
                "--step."
            )
    else:
        kept = [entry for entry in stored_in(save) if entry.format != SNAPSHOT]
        found = [e for e in kept if (e.is_newest if step is None else e.iteration == step)]
        complete = [entry.iteration for entry in kept if entry.is_complete]
        if not found and step is not None and complete:
            raise _not_kept(str(save), "iteration", step, complete)
        if not found:
            raise ModelRefused(f"{save} has no complete Megatron checkpoint.")
        stored = found[0]
    if stored.format != TORCH_DIST:
        state = f"has the format {stored.format}" if stored.format else "is incomplete"
        raise ModelRefused(
            f"{stored.folder} {state}, but everstep reads only torch_dist checkpoints. Save it in "
            "Megatron with --ckpt-format torch_dist."
        )
    return stored.folder


def _not_a_checkpoint(model: str) -> ModelRefused:
    return ModelRefused(
        f"{model} is a Hugging Face model, not a checkpoint. To make one of it, run `everstep "
        f"checkpoint export hf:{model.removeprefix('hf:')} OUT --to torch_dist`."
    )


def _not_kept(location: str, unit: str, step: int, kept: Iterable[int]) -> ModelRefused:
    listed = ", ".join(map(str, sorted(set(kept))))
    return ModelRefused(
        f"{location} has no checkpoint of {unit} {step}. Set --step to one of these: {listed}."
    )


def newest_checkpoint(where: str) -> str:
    """Return the latest checkpoint of a run or location, or `where` itself if it is a checkpoint.

    Raises ModelRefused.
    """
    location = where.rstrip("/")
    ignored = tuple[str, ...]()
    if "://" not in where:
        location = str(Path(where).expanduser().absolute())
    if (file := Path(location, CONFIG)).exists():
        settings = load(file).checkpoint.under(file.parent)
        location = settings.location
        ignored = settings.ignore
    return _of_step(location, ignored, None)


def pinned(initial: str) -> str:
    """Resolve checkpoint.initial to one checkpoint, so that later saves do not change its
    meaning."""
    kind, _, name = initial.partition(":")
    if kind == "hf":
        return initial
    if kind != "megatron":
        return newest_checkpoint(initial)
    if ((folder := Path(name).expanduser().absolute()) / TRACKER).exists():
        latest = read_limited(folder / TRACKER).decode().strip()
        folder /= f"iter_{int(latest):07}" if latest.isdecimal() else latest
    return f"megatron:{folder}"
