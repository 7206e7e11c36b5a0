"""Finds a step's samples in the log that rank 0 keeps (`trainer.features.inputs.batch_log`)."""

from __future__ import annotations

from pathlib import Path

from everstep.elastic.run_files.lines import parse, read_lines
from everstep.elastic.run_files.run_dir import BATCHES
from everstep.trainer.features.inputs.batch_log import POSITIONS, Position, TrainingData
from everstep.trainer.tools.data.errors import DataError


def find_batch(run_dir: Path, step: int) -> tuple[TrainingData, range]:
    """Return the data set and the samples of a step. Raises DataError, DamagedFile or OSError."""
    positions = [it for _, it in read_lines(run_dir / BATCHES / POSITIONS, Position)]
    if not positions:
        raise DataError(
            f"{run_dir} has no record of its batches. Give the run directory, as rank 0 sees it, "
            "of a job that has begun to train, above the level `restarts`."
        )
    if not (earlier := [it for it in positions if it.step <= step]):
        first = min(it.step for it in positions) + 1
        raise DataError(f"{run_dir} has a record of its batches only from iteration {first} on.")
    path = run_dir / BATCHES / earlier[-1].data
    samples = earlier[-1].samples_of(step)
    data = parse(path.read_bytes(), TrainingData, str(path))
    batch = f"Iteration {step + 1} has samples {samples.start} to {samples.stop - 1}"
    if data.why_unknown:
        raise DataError(
            f"{batch} by Megatron's count, but their documents are unknown: {data.why_unknown}. "
            "everstep can trace only GPTDataset and its blends, with --dataloader-type single."
        )
    if samples.stop > data.samples:
        raise DataError(f"{batch}, but the data set has only {data.samples}.")
    return data, samples
