"""The checkpoints of a run, or of any location: listed, and chosen for removal. Without torch."""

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
    """Where there are checkpoints: those of a run, if the path is a run's directory.

    Those are at its location, and then on the disk of this machine, with a folder for each node.
    Raises ValueError if there is no such directory, or its configuration cannot be read.
    """
    path = Path(run_dir_or_location)
    config = path / "config.yaml"
    if config.exists():
        settings = _settings(read_yaml(config)).under(path)
        return settings.location, *node_locations(settings)
    if "://" not in run_dir_or_location and not path.is_dir():
        raise ValueError(f"{path} is no directory; give that of a run, or of its checkpoints")
    return (run_dir_or_location,)


def node_locations(settings: CheckpointConfig) -> list[str]:
    """Where the nodes that run on this machine keep checkpoints on its disk."""
    local = settings.local.directory
    return sorted(map(str, Path(local).glob("node*"))) if local is not None else []


def rows(location: str) -> list[tuple[str, ...]]:
    """What `HEADINGS` name, for each folder with the name of a checkpoint, newest first."""
    return [(each.folder, *_described(join(location, each.folder))) for each in folders(location)]


def chosen(locations: Sequence[str], names: Sequence[str]) -> list[tuple[str, CheckpointId]]:
    """The folders with these names, newest first, each with its location.

    Raises ValueError if a name is at none of them.
    """
    there = {location: folders(location) for location in locations}
    known = {each.folder: each for found in there.values() for each in found}
    if unknown := [name for name in names if name not in known]:
        others = f"there are {', '.join(known)}" if known else "there is none"
        raise ValueError(f"{locations[0]} has no checkpoint {', '.join(unknown)}; {others}")
    return [
        (location, each)
        for each in newest_first({known[name] for name in names})
        for location, found in there.items()
        if each in found
    ]


def _settings(config: object) -> CheckpointConfig:
    """What a run's configuration, written by whichever version, says of where they are."""
    match config:
        case {"checkpoint": {"location": str(location), "local": {"directory": str(directory)}}}:
            local = LocalCheckpointConfig(directory=directory)
            return CheckpointConfig(location=location, local=local)
        case {"checkpoint": {"location": str(location)}}:
            return CheckpointConfig(location=location)
        case _:
            return CheckpointConfig()


def _described(folder: str) -> tuple[str, ...]:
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
    """How much of a sound checkpoint is on the disks of other nodes; None: nothing is."""
    with suppress(FileNotFoundError):  # Its job may remove it at any time.
        return _elsewhere(read_manifest(join(location, checkpoint.folder)))
    return None


def _elsewhere(manifest: Manifest) -> str | None:
    total, here = len(manifest.shares()), len(manifest.present_shares)
    return f"{total - here} of {total} shares are on other nodes" if here < total else None


def _layout(manifest: Manifest) -> str:
    """Degrees, the highest first, with the number of replicas that have them: TP4x2+TP3 PP2."""
    degrees = Counter(replica.degree for replica in manifest.layout.replicas)
    parts = [
        f"TP{degree}" + (f"x{replicas}" if replicas > 1 else "")
        for degree, replicas in sorted(degrees.items(), reverse=True)
    ]
    return "+".join(parts) + (f" PP{manifest.stages}" if manifest.stages > 1 else "")
