"""Which checkpoint a directory means. Without torch."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

from everstep.elastic.checkpoint.folder import list_checkpoints
from everstep.elastic.checkpoint.manifest import checkpoint_id
from everstep.elastic.checkpoint.megatron_tracker import TRACKER
from everstep.elastic.config.limits import read_limited
from everstep.ntp.layout.model_metadata import ModelRefused
from everstep.trainer.config.file import load
from everstep.trainer.weights.megatron_checkpoints import (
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
    """The `folder` of one of everstep's checkpoints, or of an iteration of Megatron's. `run` is the
    directory of the run that saved it, or that lies where that run would."""

    folder: str
    is_megatrons: bool = False
    run: Path | None = None


def find_checkpoint(where: str | Path, step: int | None = None) -> FoundCheckpoint:
    """The checkpoint of `step`, or else the newest one. `where` is the directory of a run, a
    location such as the folder of --save, or the checkpoint. Raises ValueError or OSError."""
    where = str(where).rstrip("/") or "/"
    if "://" in where:
        return FoundCheckpoint(_of_step(where, (), step))
    if not (path := Path(where).expanduser().resolve()).is_dir():
        raise ModelRefused(f"{where} is not a directory; give that of a run, or of a checkpoint")
    if is_checkpoint(path) or save_directory(path):
        return FoundCheckpoint(str(_iteration(path, step)), is_megatrons=True)
    if (path / CONFIG).exists():
        settings = load(path / CONFIG).checkpoint.under(path)
        location = settings.location
        # The folder of --save may have been moved, with the run's directory in it.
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
    """Of several checkpoints of one step, the newest. An `ignored` one is taken only if it is the
    only one of the step that is asked for."""
    if own := checkpoint_id(location.rpartition("/")[2]):
        if step not in (None, own.step):
            raise ModelRefused(f"{location} is of step {own.step}, not {step}; leave out --step")
        return location
    kept = sorted(list_checkpoints(location), key=lambda each: each.manifest.id.folder in ignored)
    for each in kept:
        if each.manifest.step == step or (step is None and each.manifest.id.folder not in ignored):
            return each.folder
    if step is None or not kept:
        raise ModelRefused(
            f"{location} has no checkpoint; give the directory of a run that saved one"
        )
    raise _not_kept(location, "step", step, (each.manifest.step for each in kept))


def _iteration(path: Path, step: int | None) -> Path:
    """The folder of an iteration of Megatron's, in the one format that everstep reads."""
    if (save := save_directory(path)) is None or is_checkpoint(path):
        if step not in (None, (stored := stored_at(path)).iteration):
            raise ModelRefused(
                f"{path} is of iteration {stored.iteration}, not {step}; leave out --step"
            )
    else:
        kept = [each for each in stored_in(save) if each.format != SNAPSHOT]
        found = [e for e in kept if (e.is_newest if step is None else e.iteration == step)]
        complete = [each.iteration for each in kept if each.is_complete]
        if not found and step is not None and complete:
            raise _not_kept(str(save), "iteration", step, complete)
        if not found:
            raise ModelRefused(f"{save} has no complete checkpoint of Megatron's")
        stored = found[0]
    if stored.format != TORCH_DIST:
        state = f"has the format {stored.format}" if stored.format else "is incomplete"
        raise ModelRefused(
            f"{stored.folder} {state}, and only torch_dist can be read; have Megatron save it "
            "with --ckpt-format torch_dist"
        )
    return stored.folder


def _not_kept(location: str, unit: str, step: int, kept: Iterable[int]) -> ModelRefused:
    return ModelRefused(
        f"{location} has no checkpoint of {unit} {step}; give --step one of those that are kept: "
        + ", ".join(map(str, sorted(set(kept))))
    )


def newest_checkpoint(where: str) -> str:
    """The folder of a checkpoint, from itself, its location or its run. Raises ModelRefused."""
    location, ignored = where.rstrip("/"), tuple[str, ...]()
    if "://" not in where:
        location = str(Path(where).expanduser().absolute())
    if (file := Path(location, CONFIG)).exists():
        settings = load(file).checkpoint.under(file.parent)
        location, ignored = settings.location, settings.ignore
    return _of_step(location, ignored, None)


def pinned(initial: str) -> str:
    """A value of checkpoint.initial that means the same weights when newer ones are saved."""
    kind, _, name = initial.partition(":")
    if kind == "hf":
        return initial
    if kind != "megatron":
        return newest_checkpoint(initial)
    if ((folder := Path(name).expanduser().absolute()) / TRACKER).exists():
        latest = read_limited(folder / TRACKER).decode().strip()
        folder /= f"iter_{int(latest):07}" if latest.isdecimal() else latest
    return f"megatron:{folder}"
