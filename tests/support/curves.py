"""Reads the curves that a job has written for TensorBoard."""

from __future__ import annotations

from pathlib import Path

from tensorboard.backend.event_processing.event_accumulator import EventAccumulator


def curve(folder: Path, tag: str) -> list[tuple[int, float]]:
    events = EventAccumulator(str(folder / "curves"), purge_orphaned_data=False).Reload()
    return sorted((each.step, each.value) for each in events.Scalars(tag))
