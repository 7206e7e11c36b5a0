"""The entry point of a worker process. Importing this module loads no torch."""

from __future__ import annotations

from multiprocessing.connection import Connection

from everstep.elastic.agent.processes import WorkerSpec
from everstep.trainer.process.errors import recording_errors


def worker_main(connection: Connection, spec: WorkerSpec) -> None:
    """Run a worker. Any exception is recorded and raised again, so the process exits with code
    1."""
    from everstep.trainer.own_loop.step.worker_life import run_worker

    with recording_errors(spec):
        run_worker(connection, spec)
