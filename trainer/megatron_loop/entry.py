"""The entry point of a worker. Importing this module does not load torch."""

from __future__ import annotations

from multiprocessing.connection import Connection

from everstep.elastic.agent.processes import WorkerSpec
from everstep.trainer.config.run import RunConfig


def worker_main(connection: Connection, spec: WorkerSpec) -> None:
    """Run a worker until the job is over."""
    from everstep.trainer.megatron_loop.worker.supervisor import Supervisor

    Supervisor(connection, spec, RunConfig.model_validate_json(spec.payload)).run()
