"""The command ``everstep``, with workers that leave the CPU idle for most of a step.

Workers on GPUs do the same. Use this for jobs that train until the test stops them. At full speed,
such a job would take all cores from the processes that the test waits for, and from other tests.
"""

from __future__ import annotations

import sys
import time
from multiprocessing.connection import Connection
from pathlib import Path
from unittest.mock import patch

from everstep.elastic.agent.processes import WorkerSpec
from everstep.trainer.cli import main as commands
from everstep.trainer.own_loop.launch import run_spec
from everstep.trainer.own_loop.step.worker_entry import worker_main

DEVICE_SECONDS = 0.2
_ROOT = str(Path(__file__).parents[3])
PACED = (
    sys.executable,
    "-c",
    f"import sys; sys.path[0] = {_ROOT!r}; from {__name__} import main; main()",
)


def main() -> None:
    """Carry the command line out."""
    with patch.object(run_spec, "worker_main", _worker):
        commands.main()


def _worker(connection: Connection, spec: WorkerSpec) -> None:
    from everstep.trainer.own_loop.step.loop import StepLoop

    take_step = StepLoop._step

    def step(loop: StepLoop) -> None:
        time.sleep(DEVICE_SECONDS)
        take_step(loop)

    with patch.object(StepLoop, "_step", step):
        worker_main(connection, spec)
