"""Lists and verifies the checkpoints of the frozen loop, for `everstep checkpoint`."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable

from everstep.elastic.checkpoint.folder import join, open_location
from everstep.trainer.model.frozen_checkpoints import folders
from everstep.trainer.tools.migration.manifest import (
    MANIFEST,
    DamagedCheckpoint,
    Manifest,
    read_manifest,
)
from everstep.trainer.tools.migration.verify import verify
from everstep.trainer.views.plan_formatting import amount

HEADINGS = ("checkpoint", "written", "size", "layout")


def rows(location: str) -> list[tuple[str, ...]]:
    """Return a table row for each checkpoint directory at a location, newest first."""
    return [(name, *_details(join(location, name))) for name in folders(location)]


def verify_all(location: str, say: Callable[[str], None]) -> bool:
    """Say the state of each checkpoint at a location, and return whether any is damaged."""
    is_damaged = False
    for name in folders(location):
        damages = verify(folder := join(location, name))
        if damages is None:
            say(f"{name}: no manifest")
        elif damages:
            say("\n".join([f"{name}: damaged", *(f"{name}/{damage}" for damage in damages)]))
            is_damaged = True
        else:
            elsewhere = _elsewhere(read_manifest(folder))
            say(f"{name}: sound; {elsewhere}" if elsewhere else f"{name}: sound")
    return is_damaged


def _details(folder: str) -> tuple[str, ...]:
    try:
        manifest = read_manifest(folder)
    except FileNotFoundError:
        return "no manifest", "", ""
    except DamagedCheckpoint:
        return "damaged", "", ""
    files, path = open_location(join(folder, MANIFEST))
    written = files.modified(path).astimezone()
    elsewhere = _elsewhere(manifest)
    layout = f"{_layout(manifest)} ({elsewhere})" if elsewhere else _layout(manifest)
    return f"{written:%Y-%m-%d %H:%M}", amount(sum(file.size for file in manifest.files)), layout


def _elsewhere(manifest: Manifest) -> str | None:
    absent = len({*manifest.shards} - {file.name for file in manifest.files})
    return f"{absent} of {len(manifest.shards)} shards are on other nodes" if absent else None


def _layout(manifest: Manifest) -> str:
    """Format a checkpoint's parallel layout, such as ``TP4x2+TP3 PP2``.

    The TP degrees are listed from highest to lowest, with their numbers of replicas.
    """
    degrees = Counter(len(replica.active) for replica in manifest.layout.replicas)
    parts = [
        f"TP{degree}" + (f"x{replicas}" if replicas > 1 else "")
        for degree, replicas in sorted(degrees.items(), reverse=True)
    ]
    return "+".join(parts) + (f" PP{manifest.stages}" if manifest.stages > 1 else "")
