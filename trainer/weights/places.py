"""Which checkpoint a directory means. Without torch."""

from __future__ import annotations

from pathlib import Path

from everstep.elastic.checkpoint.folder import list_checkpoints
from everstep.elastic.checkpoint.manifest import checkpoint_id
from everstep.elastic.checkpoint.megatron_tracker import TRACKER
from everstep.elastic.config.limits import read_limited
from everstep.ntp.layout.description import ModelRefused
from everstep.trainer.config.file import load


def newest_checkpoint(where: str) -> str:
    """The folder of a checkpoint, from itself, its location or its run. Raises ModelRefused."""
    location, ignored = where.rstrip("/"), tuple[str, ...]()
    if "://" not in where:
        location = str(Path(where).expanduser().absolute())
    if checkpoint_id(Path(location).name):
        return location
    if (file := Path(location, "config.yaml")).exists():
        settings = load(file).checkpoint.under(file.parent)
        location, ignored = settings.location, settings.ignore
    for each in list_checkpoints(location):
        if each.manifest.id.folder not in ignored:
            return each.folder
    raise ModelRefused(f"{location} has no checkpoint; give the directory of a run that saved one")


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
