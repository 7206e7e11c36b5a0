"""Moves the checkpoints that a job has skipped out of Megatron's reach.

Megatron overwrites the directory of an iteration that it saves again. With --save-retain-interval,
its next save also deletes whichever checkpoint the tracker names, even a newer one.
"""

from __future__ import annotations

import os
import sys
from itertools import count
from pathlib import Path
from typing import Final

from everstep.elastic.checkpoint.last_load import read_last_load
from everstep.elastic.checkpoint.megatron_tracker import (
    METADATA,
    complete_iterations,
    folder_of,
    has_release,
    iterations,
    point_tracker_at,
    tracked_iteration,
)
from everstep.elastic.checkpoint.paths import is_in_bucket, path_of

SKIPPED: Final = "everstep/skipped"
NON_PERSISTENT: Final = "non_persistent"


def set_aside(save: str, iteration: int) -> list[Path]:
    """Move the checkpoints after `iteration` to `SKIPPED`, and return their new directories.

    The tracker then names the newest checkpoint that is left. Whatever lies beyond the tracker
    stays, such as the base of a fine-tuning run. Raises OSError, and may then be repeated.
    """
    tracked = tracked_iteration(save) or 0
    skipped = path_of(save, SKIPPED)
    return (
        _move_checkpoints(path_of(save), skipped, iteration, tracked) if tracked > iteration else []
    )


def set_abandoned_aside(save: str, iteration: int, last: int) -> list[Path]:
    """Do as `set_aside` for all checkpoints after `iteration`, up to iteration `last`.

    That includes asynchronous saves that the tracker does not name yet, and non-persistent
    checkpoints, which torchrun would prefer.
    """
    # The controller does not hear of non-persistent saves, so one may lie beyond `last`.
    moved = set_non_persistent_aside(save, NON_PERSISTENT, iteration)
    if (load := read_last_load(save)) is not None and load.non_persistent:
        moved += set_non_persistent_aside(save, load.non_persistent, iteration)
    return moved + _move_checkpoints(path_of(save), path_of(save, SKIPPED), iteration, last)


def keep_as_release(save: str, iteration: int) -> Path:
    """Make a checkpoint the initial weights in `save`, which no save overwrites. Raises OSError."""
    release = path_of(save, "release")
    folder = folder_of(save, iteration)
    # In a bucket, an earlier call may have been cut short while it deleted what it had copied.
    if is_in_bucket(save) and has_release(save) and not (folder / METADATA).exists():
        move_into(folder, path_of(save, SKIPPED))
    elif folder.is_dir():
        if has_release(save):
            move_into(release, path_of(save, SKIPPED))
        folder.rename(release)
    point_tracker_at(save, None)
    return release


def set_non_persistent_aside(save: str, folder: str, iteration: int) -> list[Path]:
    """Do as `set_aside` for the checkpoints in `folder`, which may be relative to `save`."""
    source = path_of(save, folder)
    if folder == NON_PERSISTENT:
        return _move_checkpoints(source, path_of(save, SKIPPED, folder), iteration, sys.maxsize)
    # It may be on another file system, and Megatron deletes old iter_* at any depth in it.
    return _move_checkpoints(source, source, iteration, sys.maxsize, prefix="skipped_")


def _move_checkpoints(
    save: Path, skipped: Path, iteration: int, last: int, prefix: str = ""
) -> list[Path]:
    # The newest goes first and the tracker last. After a crash in between, Megatron thus fails to
    # find its checkpoint, and neither loads nor overwrites one that was to be moved.
    newer = (number for number in iterations(save)[::-1] if iteration < number <= last)
    moved = [move_into(folder_of(save, number), skipped, prefix) for number in newer]
    if iteration < (tracked_iteration(save) or 0) <= last:
        point_tracker_at(save, _newest_left(save, skipped, iteration))
    return moved[::-1]


def _newest_left(save: Path, skipped: Path, iteration: int) -> int | None:
    if not iterations(save) and not any(skipped.glob("*iter_*")):
        # With --freeze-all-layers, the tracker is all that Megatron saves.
        return iteration or None
    complete = {iteration, *complete_iterations(save)}
    for number in iterations(save)[::-1]:
        # With --ckpt-format torch, no file shows that a checkpoint is complete.
        ranks = folder_of(save, number).glob("mp_rank_*")
        if number <= iteration and (number in complete or any(ranks)):
            return number
    return None


def move_into(folder: Path, into: Path, prefix: str = "") -> Path:
    """Move a directory into another, and return its path, with a suffix if its name was taken."""
    into.mkdir(parents=True, exist_ok=True)
    taken = {path.name for path in into.iterdir()}
    stem = prefix + folder.name
    names = (f"{stem}.{number}" if number else stem for number in count())
    moved = into / next(name for name in names if name not in taken)
    if not folder.is_symlink() or folder.readlink().is_absolute():
        return folder.rename(moved)
    # A relative link would dangle in another directory.
    moved.symlink_to(os.path.relpath(os.path.realpath(folder), into.resolve()))
    folder.unlink()
    return moved
