"""Has Megatron Bridge continue the job's MLflow run, which is chosen like its W&B run.

MLflow deletes no value, so a step that is repeated has two. A run that a script starts before it
calls Bridge stays the script's own.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from everstep.elastic.run_files.output import say
from everstep.trainer.features.metrics.wandb_client import first_line
from everstep.trainer.hooks import hooks
from everstep.trainer.hooks.wrapping import Call, wrap

RUN_FILE = "mlflow-run.json"


class MlflowRun:
    """Makes the next `start_run` continue `run_id`, if any. `keep` gets the ID of a new run."""

    def __init__(self, mlflow: Any, run_id: str, keep: Callable[[str], None]) -> None:
        self._mlflow = mlflow
        self._id = run_id
        self._keep = keep
        self._run: Any = None
        hooks.replace(mlflow, "start_run", wrap(mlflow.start_run, self._start))
        hooks.replace(mlflow, "log_params", wrap(mlflow.log_params, self._log_new_params))

    def leave(self) -> None:
        """End the run in a process that outlives its plan, and may not be the next last rank."""
        # MLflow forgets the run before it tells the server, which may be down.
        with suppress(Exception):
            self._mlflow.end_run("KILLED")

    def _start(self, call: Call) -> Any:
        if self._run is not None:
            return call()
        is_chosen = call.arguments.get("run_id") or os.environ.get("MLFLOW_RUN_ID")
        self._run = call() if is_chosen else self._continue(call)
        return self._run

    def _continue(self, call: Call) -> Any:
        if self._id:
            # MLflow would add the description to the script's own dictionary.
            tags = dict(call.arguments.get("tags") or {})
            try:
                return call.function(**call.arguments | {"run_id": self._id, "tags": tags})
            except self._mlflow.MlflowException as error:
                say(
                    f"WARNING: Starting a new MLflow run, because {self._id} cannot be continued: "
                    + first_line(error),
                    err=True,
                )
        run = call()
        self._keep(run.info.run_id)
        return run

    def _log_new_params(self, call: Call) -> Any:
        # MLflow raises if a parameter changes, as after an update or on fewer replicas.
        is_ours = self._mlflow.active_run() is self._run and not call.arguments.get("run_id")
        if self._run is not None and is_ours:
            given = call.arguments["params"]
            known = self._run.data.params
            call.arguments["params"] = {key: given[key] for key in given if key not in known}
        return call()
