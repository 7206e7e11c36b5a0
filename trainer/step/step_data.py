"""The training and validation data of a worker."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np
import torch

from everstep.trainer.config.run import RunConfig
from everstep.trainer.data.read_ahead import DataThread, ReadAhead
from everstep.trainer.data.replica_batch import ReplicaBatch
from everstep.trainer.data.samples import Samples, copies_of, open_samples, open_validation
from everstep.trainer.script.running import recipe_of
from everstep.trainer.script.samples import ScriptBatch, ScriptSamples, open_script_data
from everstep.trainer.script.tracebacks import USER_ERRORS, UserError

VALIDATION_REMEDY = "Fix it, or resume without validation, with --set train.valid_every=null"


@dataclass(frozen=True, slots=True)
class GuardedSamples:
    """`Samples` that never raise. If reading fails, `failed` is called, and every sample is the
    `placeholder`, with which the rank can keep in step with its peers until the commit vote."""

    ahead: ReadAhead
    placeholder: Any
    failed: Callable[[UserError], None]
    name: str

    @property
    def fingerprint(self) -> str:
        """That of the data."""
        return self.ahead.fingerprint

    def read(self, step: int, indices: Sequence[int]) -> dict[int, Any]:
        """See `Samples.read`."""
        try:
            return self.ahead.read(step, indices)
        except USER_ERRORS as error:
            self.failed(UserError(f"reading the {self.name}", error, (step,), is_reading=True))
            return dict.fromkeys(indices, self.placeholder)


class StepData:
    """Opens the data of a job in the data `thread`. Raises what opening them does.

    `failed` takes an error in reading, and a remedy unless that is to skip the batch. `copies` are
    digests of the files, and `batch` is the class that makes microbatches of these samples.
    """

    def __init__(
        self,
        config: RunConfig,
        device: torch.device,
        thread: DataThread,
        failed: Callable[[UserError, str], None],
    ) -> None:
        if device.type == "cuda":
            # Each thread has its own current GPU.
            thread.submit(torch.cuda.set_device, device).result()
        train: Samples
        valid: Samples | None
        if script := config.script.called:
            train, valid = thread.open(
                partial(open_script_data, recipe_of(script)[0], config.train)
            )
        else:
            train, valid = open_samples(config), open_validation(config)
        self.batch = ScriptBatch if script else ReplicaBatch
        self.fingerprint, self.copies = train.fingerprint, copies_of(train, valid)

        def guarded(samples: Samples, name: str, remedy: str) -> GuardedSamples:
            # Equal tokens would all go to the same experts. Every vocabulary has the bytes.
            tokens = np.arange(config.train.seq_length + 1).astype(np.uint8)
            placeholder = samples.first if isinstance(samples, ScriptSamples) else tokens
            ahead = ReadAhead(samples, thread, config.health.data_retry_seconds)
            return GuardedSamples(ahead, placeholder, lambda error: failed(error, remedy), name)

        self.train = guarded(train, "training data", "")
        self.valid = guarded(valid, "validation data", VALIDATION_REMEDY) if valid else None

    def forget(self, *, finished_too: bool) -> None:
        """See `ReadAhead.forget`."""
        for each in filter(None, (self.train, self.valid)):
            each.ahead.forget(finished_too=finished_too)
