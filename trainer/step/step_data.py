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
from everstep.trainer.config.updated import sources_of
from everstep.trainer.data.read_ahead import DataThread, ReadAhead
from everstep.trainer.data.replica_batch import ReplicaBatch, indices_of
from everstep.trainer.data.samples import Samples, copies_of
from everstep.trainer.data.step_samples import StepSamples
from everstep.trainer.script.task import Task
from everstep.trainer.script.tracebacks import USER_ERRORS, UserError
from everstep.trainer.step.train_state import TrainState
from everstep.trainer.step.user_code import UserCode

READ_AHEAD_STEPS = 2
VALIDATION_REMEDY = "Fix it, or resume without validation, with --set train.valid_every=null"


@dataclass(frozen=True, slots=True)
class GuardedSamples:
    """`Samples` that never raise. If reading fails, `failed` is called, and every sample is the
    `placeholder`, with which the rank can keep in step with its peers until the commit vote."""

    ahead: ReadAhead
    placeholder: Callable[[], Any]
    failed: Callable[[UserError], None]
    name: str

    @property
    def fingerprint(self) -> str:
        """That of the data."""
        return self.ahead.fingerprint

    def read(self, step: int, indices: Sequence[int]) -> Mapping[int, Any]:
        """See `Samples.read`."""
        try:
            return self.ahead.read(step, indices)
        except USER_ERRORS as error:
            self.failed(UserError(f"reading the {self.name}", error, (step,), is_reading=True))
            return dict.fromkeys(indices, self.placeholder())


class OpenedLater:
    """`Samples` that the data thread opens when it first reads them. So the deadline, the retries
    and the errors of opening are those of reading, and no worker dies of a short outage."""

    fingerprint = ""

    def __init__(self, open_: Callable[[], Samples | None]) -> None:
        self._open = cache(open_)

    def read(self, step: int, indices: Sequence[int]) -> Mapping[int, Any]:
        """See `Samples.read`."""
        samples = self._open()
        assert samples is not None, "only data that the job has are opened again"
        return samples.read(step, indices)


class StepData:
    """Opens the data of a `task`, and makes this rank's microbatches. Raises what opening does.

    `user_code` is told of each batch and of each error in reading. `copies` are digests of the
    files, and `sources` the fingerprints that the launcher found for the data of all stages.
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
        """Make batches of this stage from now on."""
        self._stage, length = stage, stage.train.seq_length
        before, self._opened = self._opened, current.data_train
        # An update changes the stages, and a rollback that leaves batches out moves the later ones.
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
        """`first` are the same data as they were opened at the start."""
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
        """This replica's microbatches, given the shares of its `ep_group`'s context groups."""
        share, stages, chunks = ep_group[current.group], current.plan.stages, len(current.chunks)
        batch = self._task.batch(
            self._stage.train,
            samples,
            share,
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
        """Have the samples of the steps after `step` read, as this plan shares them."""
        requests = []
        for later in range(step + 1, min(step + 1 + self._steps_ahead, current.train.steps)):
            share = current.samples_in(current.share(later), later)
            requests += samples.requests(later, indices_of(share))
        self.train.ahead.expect(requests)

    def forget(self, *, finished_too: bool) -> None:
        """See `ReadAhead.forget`."""
        for each in filter(None, (self.train, self.valid)):
            each.ahead.forget(finished_too=finished_too)
