"""The command ``everstep``, with workers whose work is a wait in proportion to samples and shard.

Workers that share two cores would gain what a slow one loses; real devices do not.
"""

from __future__ import annotations

import time
from multiprocessing.connection import Connection
from typing import Any
from unittest.mock import patch

from everstep.elastic.agent.processes import WorkerSpec
from everstep.trainer.cli import launch
from everstep.trainer.cli import main as commands
from everstep.trainer.step.worker_entry import worker_main

SAMPLE_SECONDS = 0.04
"""For the whole model."""


def main() -> None:
    """Carry the command line out."""
    with patch.object(launch, "worker_main", _worker):
        commands.main()


def _worker(connection: Connection, spec: WorkerSpec) -> None:
    from everstep.ntp.comm.work_clock import WorkClock
    from everstep.trainer.step.loop import StepLoop

    batch_of = StepLoop._batch_of

    def waiting(loop: StepLoop, *arguments: Any) -> Any:
        batch = batch_of(loop, *arguments)
        time.sleep(SAMPLE_SECONDS * sum(batch.sizes) / loop._worker.groups.tensor.size())
        return batch

    def stretch(clock: WorkClock) -> None:
        time.sleep((time.monotonic() - clock._marks[-1]) * (clock.slowed - 1))

    with (
        patch.object(StepLoop, "_batch_of", waiting),
        patch.multiple(WorkClock, _mark=lambda _: time.monotonic(), _stretch=stretch),
    ):
        worker_main(connection, spec)
