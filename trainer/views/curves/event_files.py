"""Reads the loss curve from the event files that Megatron writes for TensorBoard."""

from __future__ import annotations

import math
import re
from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import pairwise
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from everstep.elastic.planning.explain import few
from everstep.trainer.views.curves.curve import MAIN_LOSS, Curve, Reading, put_last

EVENT_FILES: Final = "*tfevents*"
_BY_SAMPLES: Final = " vs samples"
"""Megatron repeats each value of the loss function at once under this suffix, but few others."""
_NO_LOSS: Final = re.compile(
    r"learning-rate|batch-size|loss-scale|world-size|grad-norm|num-zeros|params-norm|validation"
)


def event_files_in(folder: Path) -> list[Path]:
    """Return the event files of a folder or of its only subfolder with some, oldest first.

    Raises ValueError if it has the files of several runs.
    """
    files = list(folder.glob(EVENT_FILES)) or list(folder.glob(f"*/{EVENT_FILES}"))
    if len(folders := sorted({str(file.parent) for file in files})) > 1:
        raise ValueError(f"{folder} has several runs. Pass one of {', '.join(few(folders))}.")
    return sorted(files, key=lambda file: [*map(int, re.findall(r"\d+", file.name))])


def read_event_files(given: Path, files: Sequence[Path]) -> Curve:
    """Return the curve in the `files` of the path `given`. Raises ValueError and OSError."""
    readings: dict[int, Reading] = {}
    tags: dict[str, None] = {}
    newest = -1
    losses: dict[str, float] = {}
    for file in files:
        for (tag, iteration, value), (twin, samples, _) in pairwise(_scalars_in(file)):
            tags[tag] = None
            has_twin = twin == tag + _BY_SAMPLES
            if tag == MAIN_LOSS or (has_twin and not _NO_LOSS.search(tag)):
                if iteration != newest or tag in losses:
                    newest = iteration
                    losses = {}
                    consumed = samples if has_twin else None
                    put_last(readings, iteration, Reading(losses, (iteration,), consumed, 1))
                losses[tag] = value
            elif tag == "grad-norm" and iteration == newest and not math.isnan(value):
                # An iteration without an update has no gradient norm.
                readings[iteration] = replace(readings[iteration], skipped=0)
    if not readings:
        found = f"only the scalars {', '.join(few(tags))}" if tags else "no scalars"
        raise ValueError(
            f"{given} has {found}, and no training loss. The job may have ended before "
            "--tensorboard-log-interval iterations, or these files are not Megatron's."
        )
    if "grad-norm" not in tags:
        readings = {number: replace(it, skipped=0) for number, it in readings.items()}
    names = dict.fromkeys(name for reading in readings.values() for name in reading.losses)
    gaps = Counter(later - earlier for earlier, later in pairwise([0, *readings]))
    return Curve(readings, tuple(names), max(1, gaps.most_common(1)[0][0]))


def _scalars_in(file: Path) -> Iterator[tuple[str, int, float]]:
    """Yield each tag, step and value up to any damage, and then one that marks the end."""
    try:
        from tensorboard.backend.event_processing.event_file_loader import LegacyEventFileLoader
    except ImportError:
        raise ValueError(
            f"Reading {file} needs the package tensorboard. Install everstep[tensorboard]."
        ) from None
    # TensorBoard reports a file that it cannot open with errors of its own.
    file.open("rb").close()
    for event in LegacyEventFileLoader(str(file.absolute())).Load():
        for value in event.summary.value:
            if value.HasField("simple_value"):
                yield value.tag, event.step, value.simple_value
    yield "", 0, 0.0
