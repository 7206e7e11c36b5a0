"""The training task of a job: its data, its loss, its metrics and its callback."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, cast

import numpy as np

from everstep.ntp.uneven.model.pipeline import ForwardBackward
from everstep.trainer.config.run import RunConfig
from everstep.trainer.config.train import TrainConfig
from everstep.trainer.data.errors import DataError
from everstep.trainer.own_loop.config.changes import paths_of
from everstep.trainer.own_loop.data.identity import fingerprints
from everstep.trainer.own_loop.data.read_ahead import DataThread
from everstep.trainer.own_loop.data.replica_batch import ReplicaBatch
from everstep.trainer.own_loop.data.samples import Samples, open_samples, open_validation
from everstep.trainer.own_loop.script.passes import ScriptPasses
from everstep.trainer.own_loop.script.running import recipe_of
from everstep.trainer.own_loop.script.samples import ScriptBatch, ScriptSamples, open_script_data
from everstep.trainer.script.recipe import Recipe
from everstep.trainer.script.tracebacks import UserError


class Task:
    """The task of a job file: next-token prediction on the files that `data` names."""

    batch = ReplicaBatch
    metrics: tuple[str, ...] = ()
    counted = 0
    """The number of totals that a custom loss function reports (`ForwardBackward.counts`), or 0 if
    every label counts as a token."""
    on_step: Callable[[Mapping[str, Any]], object] | None = None

    def __init__(self, config: RunConfig) -> None:
        self._config = config
        self.has_user_code = bool(config.model.provider or config.script.path)

    def open_data(self, thread: DataThread) -> tuple[Samples, Samples | None]:
        """Open the training and the validation data. Errors from opening them propagate."""
        return open_samples(self._config), open_validation(self._config)

    def restaged(self, first: Samples, train: TrainConfig, sources: Mapping[str, str]) -> Samples:
        """Reopen the training data after the schedule of training stages has changed to `train`.

        `first` is the data that was opened at startup. `sources` maps data paths to their expected
        fingerprints. Raises DataError if the data at a path does not match.
        """
        config = self._config.model_copy(update={"train": train})
        known = [path for path in paths_of(config) if path in sources]
        for path, found in fingerprints(config, known).items():
            if found != sources[path]:
                raise DataError(
                    f"{path} on this node differs from the data that the job was given. Restore "
                    "its files, and put new data at another path."
                )
        return open_samples(config)

    def open_validation(self, seq_length: int) -> Samples | None:
        """Open the validation data at the sequence length of a later training stage."""
        return open_validation(self._config, seq_length)

    def placeholder(self, samples: Samples, seq_length: int) -> Any:
        """Return a substitute for a sample that cannot be read."""
        # Identical tokens would all go to the same experts. Every vocabulary has 256 ids or more.
        return np.arange(seq_length + 1).astype(np.uint8)

    def passes(self, model_config: Any) -> Callable[..., ForwardBackward]:
        """Return a factory for the object that runs forward and backward passes with this loss.

        The factory takes `ForwardBackward`'s arguments.
        """
        return ForwardBackward

    def failure(self, passes: ForwardBackward, thorough: bool) -> UserError | None:
        """Return the error that the user's loss function raised in `passes`, if any.

        With `thorough`, also wait for the GPU and check for out-of-vocabulary token ids. The
        built-in task has no user code, and always returns None.
        """
        return None


class ScriptTask(Task):
    """The task that a script defines in its call of `everstep.train`."""

    batch = ScriptBatch

    def __init__(self, config: RunConfig, recipe: Recipe, metrics: tuple[str, ...]) -> None:
        super().__init__(config)
        self._recipe, self.on_step = recipe, recipe.on_step
        self.metrics, self.counted = metrics, 2 + 2 * len(metrics)

    def open_data(self, thread: DataThread) -> tuple[Samples, Samples | None]:
        """Open the script's data sets in the thread that will also read them."""
        return thread.open(partial(open_script_data, self._recipe, self._config.train))

    def restaged(self, first: Samples, train: TrainConfig, sources: Mapping[str, str]) -> Samples:
        """Return a reader of the script's open data set that uses the batch sizes in `train`.

        The batch sizes are the only data settings that can change during a script's run.
        """
        return cast(ScriptSamples, first).with_batches_of(train)

    def placeholder(self, samples: Samples, seq_length: int) -> Any:
        """Return the data set's first sample as the substitute for an unreadable one."""
        return cast(ScriptSamples, samples).first

    def passes(self, model_config: Any) -> Callable[..., ForwardBackward]:
        """Return a factory for the object that runs forward and backward with the script's loss."""
        length = self._config.train.seq_length
        return partial(ScriptPasses, self._recipe.loss, model_config, length, self.metrics)

    def failure(self, passes: ForwardBackward, thorough: bool) -> UserError | None:
        """Return the loss function's exception, or else an error for an out-of-vocabulary id."""
        own = cast(ScriptPasses, passes)
        return own.take_failure() or (own.wrong_id() if thorough else None)


def task_of(config: RunConfig, metrics: tuple[str, ...] = ()) -> Task:
    """Return the training task of a job. `metrics` names the metrics that its script reports."""
    script = config.script.called
    return ScriptTask(config, recipe_of(script)[0], metrics) if script else Task(config)
