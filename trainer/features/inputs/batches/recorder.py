"""Records on rank 0 which samples each step is about to read (`inputs.batch_log`)."""

from __future__ import annotations

from concurrent.futures import Future, wait
from pathlib import Path
from typing import Any

from everstep.elastic.linux.threads import Threads
from everstep.elastic.run_files.output import say
from everstep.trainer.base.assignment import RankContext
from everstep.trainer.features.fewer_replicas.batch import BatchPlan
from everstep.trainer.features.inputs.batch_log import (
    Position,
    Source,
    TrainingData,
    write_position,
)
from everstep.trainer.hooks import library
from everstep.trainer.hooks.data_indexes import cache_of
from everstep.trainer.hooks.wrapping import Call

IN_ORDER = ("MegatronPretrainingSampler", "MegatronPretrainingBatchSampler")
"""The samplers that give each step the next consecutive samples."""


class BatchRecorder:
    """The hooks that write a position whenever a batch does not follow from the previous one."""

    def __init__(self, assignment: RankContext, plan: BatchPlan) -> None:
        self._assignment = assignment
        self._plan = plan
        self._library = library.current()
        self._data = TrainingData("the script builds its own data loader")
        self._earlier_samples = 0
        """The samples of earlier phases, which Megatron counts but the data set does not have."""
        self._position: Position | None = None
        self._next_step = 0
        self._has_loaded = False
        """Whether Megatron has restored its counters. Earlier loaders are the script's own."""
        self._writing: list[Future[None]] = []

    def build_iterators(self, call: Call) -> Any:
        self._next_step = self._library.first_iteration()
        self._has_loaded = True
        return call()

    def build_loader(self, call: Call) -> Any:
        loader = call()
        given = call.arguments
        # The training loader comes first.
        if self._has_loaded and self._position is None:
            self._data = describe(given["dataset"], getattr(loader, "batch_sampler", None))
            consumed = self._library.counters().consumed_train_samples
            self._earlier_samples = consumed - given["consumed_samples"]
            self._record(self._next_step)
        return loader

    def train_step(self, call: Call) -> Any:
        self._next_step = self._library.iteration(call)
        return self.next_step(call)

    def next_step(self, call: Call) -> Any:
        """Record the next step. Megatron does not pass on the number of one that it skips."""
        self._record(self._next_step)
        self._next_step += 1
        return call()

    def _record(self, step: int) -> None:
        first = int(self._library.counters().consumed_train_samples - self._earlier_samples)
        size = self._batch_size(step)
        if self._position is None or self._position.samples_of(step) != range(first, first + size):
            self._position = Position(step, first, size, self._data.file_name)
            self._writing = [Threads().submit(self._write, self._position, self._writing)]

    def _batch_size(self, step: int) -> int:
        from megatron.core.num_microbatches_calculator import get_current_running_global_batch_size

        size = int(get_current_running_global_batch_size())
        each = self._plan.micro_batch_size
        if self._plan.deferral.is_exact:
            return size
        consumed = int(self._library.counters().consumed_train_samples)
        return each * self._plan.microbatches(size // each, step, consumed)

    def _write(self, position: Position, previous: list[Future[None]]) -> None:
        wait(previous)
        try:
            write_position(self._assignment.logs.parent, position, self._data)
        except OSError as error:
            say(f"Cannot record the batch of iteration {position.step + 1}: {error}")


def describe(dataset: Any, sampler: object) -> TrainingData:
    """Return where the indexes of a training data set are, or why its documents are unknown."""
    is_blend = _is_stock(dataset, "BlendedDataset")
    parts = dataset.datasets if is_blend else [dataset]
    if not _is_stock(parts[0], "GPTDataset"):
        return TrainingData(f"the data set is a {type(parts[0]).__name__}")
    if not _is_stock(sampler, *IN_ORDER):
        return TrainingData(f"the sampler is a {type(sampler).__name__}")
    try:
        return TrainingData(
            sources=tuple(
                Source(str(Path(part.dataset_path).absolute()), _indexes(part)) for part in parts
            ),
            samples=len(dataset),
            extra_token=int(dataset.config.add_extra_token_to_sequence),
            weights=tuple(map(float, dataset.weights)) if is_blend else (),
            is_exhaustive=is_blend and dataset.size is None,
            indexes=_indexes(dataset) if is_blend else "",
        )
    except (AttributeError, TypeError) as error:
        return TrainingData(f"this Megatron has changed its data sets ({error})")


def _is_stock(value: object, *classes: str) -> bool:
    """Return whether `value` has one of Megatron's classes. A subclass may read other samples."""
    return type(value).__module__.startswith("megatron.") and type(value).__name__ in classes


def _indexes(dataset: Any) -> str:
    name = f"{dataset.unique_description_hash}-{type(dataset).__name__}-train"
    return str(folder.absolute() / name) if (folder := cache_of(dataset)) else ""
