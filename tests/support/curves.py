"""Reads the curves that a job has written for TensorBoard."""

from __future__ import annotations

import html
import re
from pathlib import Path

from tensorboard.backend.event_processing.event_accumulator import EventAccumulator
from tensorboard.backend.event_processing.event_file_loader import LegacyEventFileLoader
from tensorboard.plugin_util import markdown_to_safe_html


def curve(folder: Path, tag: str) -> list[tuple[int, float]]:
    events = EventAccumulator(str(folder / "curves"), purge_orphaned_data=False).Reload()
    return sorted((each.step, each.value) for each in events.Scalars(tag))


def texts(folder: Path) -> list[tuple[int, str]]:
    """Every text event about an incident, with its step, in the words that TensorBoard shows."""
    found = []
    for path in sorted(folder.glob("curves/incidents/*")):
        for event in LegacyEventFileLoader(str(path)).Load():
            for value in event.summary.value:
                page = markdown_to_safe_html(value.tensor.string_val[0])
                found.append((event.step, html.unescape(re.sub("<.*?>", "", page))))
    return found
