"""Moves the checkpoints that a job has skipped out of Megatron's reach.

Megatron overwrites the directory of an iteration that it saves again. With --save-retain-interval,
its next save also deletes whichever checkpoint the tracker names, even a newer one.
"""

from __future__ import annotations

import sys
from itertools import count
from pathlib import Path
from typing import Final

from everstep.elastic.checkpoint.megatron_tracker import (
    complete_iterations,
    folder_of,
    iterations,
    point_tracker_at,
    tracked_iteration,
)

SKIPPED: Final = "everstep/skipped"
NON_PERSISTENT: Final = "non_persistent"


def set_aside(save: str, iteration: int) -> list[Path]:
    """Move the checkpoints after `iteration` to `SKIPPED`, and return their new directories.

    The tracker then names the newest checkpoint that is left. Whatever lies beyond the tracker
    stays, such as the base of a fine-tuning run. Raises OSError, and may then be repeated.
    """
    tracked, skipped = tracked_iteration(save) or 0, Path(save, SKIPPED)
    return _move_checkpoints(Path(save), skipped, iteration, tracked) if tracked > iteration else []


def set_abandoned_aside(save: str, iteration: int, last: int) -> list[Path]:
    """Do as `set_aside` for all checkpoints after `iteration`, up to iteration `last`.

    That includes asynchronous saves that the tracker does not name yet, and non-persistent
    checkpoints, which torchrun would prefer.
    """
    skipped = Path(save, SKIPPED)
    # The controller does not hear of non-persistent saves, so one may lie beyond `last`.
    moved = _move_checkpoints(
        Path(save, NON_PERSISTENT), skipped / NON_PERSISTENT, iteration, sys.maxsize
    )
    return moved + _move_checkpoints(Path(save), skipped, iteration, last)


def _move_checkpoints(save: Path, skipped: Path, iteration: int, last: int) -> list[Path]:
    # The newest goes first and the tracker last. After a crash in between, Megatron thus fails to
    # find its checkpoint, and neither loads nor overwrites one that was to be moved.
    newer = (number for number in iterations(save)[::-1] if iteration < number <= last)
    moved = [move_into(folder_of(save, number), skipped) for number in newer]
    if iteration < (tracked_iteration(save) or 0) <= last:
        point_tracker_at(save, _newest_left(save, skipped, iteration))
    return moved[::-1]


def _newest_left(save: Path, skipped: Path, iteration: int) -> int | None:
    if not iterations(save) and not iterations(skipped):
        # With --freeze-all-layers, the tracker is all that Megatron saves.
        return iteration or None
    complete = {iteration, *complete_iterations(save)}
    for number in iterations(save)[::-1]:
        # With --ckpt-format torch, no file shows that a checkpoint is complete.
        ranks = folder_of(save, number).glob("mp_rank_*")
        if number <= iteration and (number in complete or any(ranks)):
            return number
    return None


def move_into(folder: Path, into: Path) -> Path:
    """Move a directory into another, and return its path, with a suffix if its name was taken."""
    into.mkdir(parents=True, exist_ok=True)
    taken = {path.name for path in into.iterdir()}
    names = (f"{folder.name}.{number}" if number else folder.name for number in count())
    return folder.rename(into / next(name for name in names if name not in taken))
