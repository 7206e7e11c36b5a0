"""Connects `trainer.features.metrics.loggers` to the loggers of Megatron and Bridge."""

from __future__ import annotations

from contextlib import suppress
from importlib import import_module
from typing import Any, Protocol

from everstep.trainer.hooks import library
from everstep.trainer.hooks.wrapping import Call


class Logs(Protocol):
    """Keeps a job's TensorBoard, W&B and MLflow logs in one run across restarts."""

    def follow_tensorboard(self, writer: Any) -> None:
        """Track the events of a SummaryWriter that was just created."""

    def follow_wandb(self, wandb: Any) -> None:
        """Make this process's first W&B run continue the job's run."""

    def follow_mlflow(self, mlflow: Any, name: str) -> None:
        """Make the next MLflow run, which the script calls `name`, continue the job's run."""

    def begin(self, iteration: int) -> None:
        """Make the logs end exactly at `iteration`, where training resumes."""

    def mark(self, iteration: int) -> None:
        """Record that all values of `iteration` are logged."""

    def once_written(self, call: Call) -> Any:
        """Run `call` once the logs of all finished iterations are on disk."""


class LoggerHooks:
    """The hooks that drive `loggers`. Attach them in the last rank only."""

    def __init__(self, loggers: Logs) -> None:
        self._loggers = loggers
        with suppress(ImportError):
            loggers.follow_wandb(import_module("wandb"))

    def set_writer(self, call: Call) -> None:
        from megatron.training import global_vars

        call()
        if (writer := global_vars.get_tensorboard_writer()) is not None:
            self._loggers.follow_tensorboard(writer)

    def set_up_bridge(self, call: Call) -> Any:
        state = call.arguments["state"]
        if (writer := state.tensorboard_logger) is not None:
            self._loggers.follow_tensorboard(writer)
        if getattr(config := state.cfg.logger, "mlflow_experiment", None):
            self._loggers.follow_mlflow(import_module("mlflow"), config.mlflow_run_name)
        return call()

    def train(self, call: Call) -> Any:
        self._loggers.begin(library.current().first_iteration())
        return call()

    def save(self, call: Call) -> Any:
        # A checkpoint commits its iteration too.
        self._loggers.mark(library.current().iteration(call))
        return self._loggers.once_written(call)

    def end_step(self, call: Call) -> Any:
        exits = call()
        self._loggers.mark(library.current().iteration(call))
        return exits
