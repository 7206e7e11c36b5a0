"""The entry point of a worker. Importing this module does not load torch."""

from __future__ import annotations

from multiprocessing.connection import Connection

from everstep.elastic.agent.processes import WorkerSpec
from everstep.trainer.config.run import RunConfig


def worker_main(connection: Connection, spec: WorkerSpec) -> None:
    """Run a worker, and those that follow it in this process, until the job is over."""
    from everstep.trainer.worker.supervisor import Supervisor

    worker: Supervisor | None = Supervisor(
        connection, spec, RunConfig.model_validate_json(spec.payload)
    )
    while worker is not None:
        worker = worker.run()
