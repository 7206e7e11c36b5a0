"""Moves the checkpoints that a job has skipped out of Megatron's reach.

Megatron overwrites the directory of an iteration that it saves again. With --save-retain-interval,
its next save also deletes whichever checkpoint the tracker names, even a newer one.
"""

from __future__ import annotations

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


def set_aside(save: str, iteration: int) -> list[Path]:
    """Move the checkpoints after `iteration` to `SKIPPED`, and return their new directories.

    The tracker then names the newest checkpoint that is left. Whatever lies beyond the tracker
    stays, such as the base of a fine-tuning run. Raises OSError, and may then be repeated.
    """
    tracked, skipped = tracked_iteration(save) or 0, Path(save, SKIPPED)
    if tracked <= iteration:
        return []
    if not iterations(save) and not iterations(skipped):
        # With --freeze-all-layers, the tracker is all that Megatron saves.
        point_tracker_at(save, iteration or None)
        return []
    newer = (number for number in iterations(save) if iteration < number <= tracked)
    moved = [_move(folder_of(save, number), skipped) for number in newer]
    complete = complete_iterations(save)
    left = (n for n in iterations(save) if n == iteration or (n < iteration and n in complete))
    point_tracker_at(save, max(left, default=None))
    return moved


def _move(folder: Path, into: Path) -> Path:
    into.mkdir(parents=True, exist_ok=True)
    taken = {path.name for path in into.iterdir()}
    names = (f"{folder.name}.{number}" if number else folder.name for number in count())
    return folder.rename(into / next(name for name in names if name not in taken))
