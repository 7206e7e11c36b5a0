"""The listing and selection of checkpoints for `everstep checkpoint`, without importing torch."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from everstep.elastic.checkpoint.folder import folders, join, read_manifest, written_at
from everstep.elastic.checkpoint.manifest import (
    CheckpointId,
    DamagedCheckpoint,
    Manifest,
    NewerFormat,
    newest_first,
)
from everstep.elastic.config.checkpoint import CheckpointConfig, LocalCheckpointConfig
from everstep.elastic.config.yaml_file import read_yaml
from everstep.trainer.views.plan_formatting import amount

HEADINGS = ("checkpoint", "written", "size", "layout")


def locations_of(run_dir_or_location: str) -> tuple[str, ...]:
    """Return the checkpoint locations of a run directory, or the argument if it is itself a
    location.

    A run's shared location comes first, followed by the node-local directories on this machine.
    Raises ValueError if the directory does not exist or its configuration cannot be read.
    """
    path = Path(run_dir_or_location)
    config = path / "config.yaml"
    if config.exists():
        settings = _settings(read_yaml(config)).under(path)
        return settings.location, *node_locations(settings)
    if "://" not in run_dir_or_location and not path.is_dir():
        raise ValueError(
            f"{path} is not a directory. Give a run directory or a directory of checkpoints."
        )
    return (run_dir_or_location,)


def node_locations(settings: CheckpointConfig) -> list[str]:
    """Return the directories of node-local checkpoints on this machine."""
    local = settings.local.directory
    return sorted(map(str, Path(local).glob("node*"))) if local is not None else []


def rows(location: str) -> list[tuple[str, ...]]:
    """Return a table row for each checkpoint directory at a location, newest first."""
    return [
        (checkpoint.folder, *_details(join(location, checkpoint.folder)))
        for checkpoint in folders(location)
    ]


def chosen(locations: Sequence[str], names: Sequence[str]) -> list[tuple[str, CheckpointId]]:
    """Return the location and ID of each checkpoint with one of the given names, newest first.

    Raises ValueError if a name is at none of the locations.
    """
    there = {location: folders(location) for location in locations}
    known = {checkpoint.folder: checkpoint for found in there.values() for checkpoint in found}
    if unknown := [name for name in names if name not in known]:
        others = f"It has {', '.join(known)}." if known else "It has no checkpoints at all."
        raise ValueError(f"{locations[0]} has no checkpoint {', '.join(unknown)}. {others}")
    return [
        (location, checkpoint)
        for checkpoint in newest_first({known[name] for name in names})
        for location, found in there.items()
        if checkpoint in found
    ]


def _settings(config: object) -> CheckpointConfig:
    """Extract the checkpoint locations from a run's configuration, whichever version wrote it."""
    match config:
        case {"checkpoint": {"location": str(location), "local": {"directory": str(directory)}}}:
            local = LocalCheckpointConfig(directory=directory)
            return CheckpointConfig(location=location, local=local)
        case {"checkpoint": {"location": str(location)}}:
            return CheckpointConfig(location=location)
        case _:
            return CheckpointConfig()


def _details(folder: str) -> tuple[str, ...]:
    try:
        manifest = read_manifest(folder)
        written = written_at(folder).astimezone()
    except FileNotFoundError:
        return "no manifest", "", ""
    except DamagedCheckpoint:
        return "damaged", "", ""
    except NewerFormat:
        return "newer format", "", ""
    elsewhere = _elsewhere(manifest)
    layout = f"{_layout(manifest)} ({elsewhere})" if elsewhere else _layout(manifest)
    return f"{written:%Y-%m-%d %H:%M}", amount(manifest.size), layout


def missing_here(location: str, checkpoint: CheckpointId) -> str | None:
    """Return a note on how many of a checkpoint's shards are on other nodes, if any are."""
    with suppress(FileNotFoundError):  # Its job may remove it at any time.
        return _elsewhere(read_manifest(join(location, checkpoint.folder)))
    return None


def _elsewhere(manifest: Manifest) -> str | None:
    total = len(manifest.shard_names())
    here = len(manifest.present_shards)
    return f"{total - here} of {total} shards are on other nodes" if here < total else None


def _layout(manifest: Manifest) -> str:
    """Format a checkpoint's parallel layout, such as ``TP4x2+TP3 PP2``.

    The TP degrees are listed from highest to lowest, with their numbers of replicas.
    """
    degrees = Counter(replica.degree for replica in manifest.layout.replicas)
    parts = [
        f"TP{degree}" + (f"x{replicas}" if replicas > 1 else "")
        for degree, replicas in sorted(degrees.items(), reverse=True)
    ]
    return "+".join(parts) + (f" PP{manifest.stages}" if manifest.stages > 1 else "")
