"""The training and validation data of a worker."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from functools import cache, partial
from typing import Any

import torch

from everstep.elastic.protocol.kept_gradients import LocalBatch
from everstep.trainer.config.run import RunConfig
from everstep.trainer.config.stages import TrainingStage, data_order, stage_at
from everstep.trainer.own_loop.config.updated import sources_of
from everstep.trainer.own_loop.data.read_ahead import DataThread, ReadAhead
from everstep.trainer.own_loop.data.replica_batch import ReplicaBatch, indices_of
from everstep.trainer.own_loop.data.samples import Samples, copies_of
from everstep.trainer.own_loop.data.step_samples import StepSamples
from everstep.trainer.own_loop.script.task import Task
from everstep.trainer.own_loop.step.train_state import TrainState
from everstep.trainer.own_loop.step.user_code import UserCode
from everstep.trainer.script.tracebacks import USER_ERRORS, UserError

READ_AHEAD_STEPS = 2
VALIDATION_REMEDY = "Fix the error, or resume without validation: --set train.valid_every=null"


@dataclass(frozen=True, slots=True)
class GuardedSamples:
    """A data set reader that returns dummy samples instead of raising when a read fails.

    The error is passed to `failed`, and `placeholder` provides the dummy sample. The rank can thus
    take part in all collectives up to the all-reduce that ends the step.
    """

    ahead: ReadAhead
    placeholder: Callable[[], Any]
    failed: Callable[[UserError], None]
    name: str

    @property
    def fingerprint(self) -> str:
        """The fingerprint of the underlying data."""
        return self.ahead.fingerprint

    def read(self, step: int, indices: Sequence[int]) -> Mapping[int, Any]:
        """Read samples as `Samples.read` does, or return placeholders after an error."""
        try:
            return self.ahead.read(step, indices)
        except USER_ERRORS as error:
            self.failed(UserError(f"reading the {self.name}", error, (step,), is_reading=True))
            return dict.fromkeys(indices, self.placeholder())


class OpenedLater:
    """`Samples` that the data thread opens on the first read.

    Opening thus has the deadline, retries and error handling of a read, so that a short storage
    outage kills no worker.
    """

    fingerprint = ""

    def __init__(self, open_: Callable[[], Samples | None]) -> None:
        self._open = cache(open_)

    def read(self, step: int, indices: Sequence[int]) -> Mapping[int, Any]:
        """Open the samples if necessary, and read them as `Samples.read` does."""
        samples = self._open()
        assert samples is not None, "Only data that the job already has is reopened."
        return samples.read(step, indices)


class StepData:
    """Reads the training and validation data, and builds this rank's microbatches.

    The constructor opens the data of `task`, and does not catch errors. Each batch and each read
    error is reported to `user_code`. `copies` has the checksums of the data files. `sources` has
    the expected fingerprints of all training stages' data, as the launcher computed them.
    """

    def __init__(
        self,
        config: RunConfig,
        task: Task,
        device: torch.device,
        thread: DataThread,
        user_code: UserCode,
        reads_ahead: bool,
        sources: Mapping[str, str],
    ) -> None:
        if device.type == "cuda":
            # Each thread has its own current GPU.
            thread.submit(torch.cuda.set_device, device).result()
        self._task, self._device, self._thread = task, device, thread
        self._user_code, self._steps_ahead = user_code, READ_AHEAD_STEPS if reads_ahead else 0
        self._retry_seconds, self._sources = config.health.data_retry_seconds, sources
        self._stage = stage_at(config.train, 0)
        self._opened, self._valid_length = config.train, config.train.seq_length
        train, valid = task.open_data(thread)
        self.fingerprint, self.copies = train.fingerprint, copies_of(train, valid)
        self._first_train, self._first_valid = train, valid
        self.train = self._guarded(train, train)
        self.valid = self._guarded(valid, valid, is_validation=True) if valid else None

    def enter(self, current: TrainState, stage: TrainingStage) -> None:
        """Switch to the data and the sequence length of a training stage."""
        self._stage, length = stage, stage.train.seq_length
        before, self._opened = self._opened, current.data_train
        # An update changes the stages, and a rollback that skips batches shifts the later stages.
        if before is not self._opened and data_order(before) != data_order(self._opened):
            self.train.ahead.forget(finished_too=True)
            sources = {**self._sources, **sources_of(current.plan.trial or current.plan.update)}
            again = partial(self._task.restaged, self._first_train, self._opened, sources)
            self.train = self._guarded(OpenedLater(again), self._first_train)
        if self._first_valid is not None and self._valid_length != length:
            self._valid_length = length
            later = OpenedLater(partial(self._task.open_validation, length))
            self.valid = self._guarded(later, self._first_valid, is_validation=True)

    def _guarded(
        self, samples: Samples, first: Samples, is_validation: bool = False
    ) -> GuardedSamples:
        """Wrap a data set so that a failed read returns dummy samples instead of raising.

        The dummy samples are derived from `first`, the data set that was opened at startup.
        """
        return GuardedSamples(
            ReadAhead(samples, self._thread, self._retry_seconds),
            lambda: self._task.placeholder(first, self._stage.train.seq_length),
            partial(self._user_code.record, remedy=VALIDATION_REMEDY * is_validation),
            "validation data" if is_validation else "training data",
        )

    def batch(
        self,
        current: TrainState,
        samples: Samples,
        ep_group: Sequence[LocalBatch],
        step: int = 0,
        bad_samples: Callable[[int, Collection[int]], Mapping[int, float]] = lambda *_: {},
    ) -> ReplicaBatch:
        """Build this replica's microbatches for a step.

        `ep_group` lists the samples of each context-parallel group in this rank's expert-parallel
        group.
        """
        local_batch, stages, chunks = (
            ep_group[current.group],
            current.plan.stages,
            len(current.chunks),
        )
        batch = self._task.batch(
            self._stage.train,
            samples,
            local_batch,
            step,
            stages,
            chunks,
            self._device,
            bad_samples,
            ep_group,
        )
        self._user_code.add_batch(batch)
        return batch

    def read_ahead(self, current: TrainState, samples: StepSamples, step: int) -> None:
        """Prefetch this replica's samples for the steps after `step`, under the current plan."""
        requests = []
        for later in range(step + 1, min(step + 1 + self._steps_ahead, current.train.steps)):
            local_batch = current.samples_in(current.local_batch(later), later)
            requests += samples.requests(later, indices_of(local_batch))
        self.train.ahead.expect(requests)

    def forget(self, *, finished_too: bool) -> None:
        """Drop the prefetched training and validation samples, as `ReadAhead.forget` does."""
        for samples in filter(None, (self.train, self.valid)):
            samples.ahead.forget(finished_too=finished_too)
