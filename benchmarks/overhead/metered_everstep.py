"""The ``everstep`` command, with workers that write one step's counts next to the job file."""

from __future__ import annotations

import json
import sys
from functools import partial
from multiprocessing.connection import Connection
from pathlib import Path
from unittest.mock import patch

from benchmarks.lib.common import run_main
from benchmarks.overhead.jobs import RESULT_FILE, SCALE
from benchmarks.overhead.metered import MeteredSteps
from everstep.elastic.agent.processes import WorkerSpec
from everstep.trainer.cli import main as commands
from everstep.trainer.own_loop.launch import run_spec
from everstep.trainer.own_loop.step.worker_entry import worker_main


def main() -> None:
    """Run ``everstep run JOB_FILE ...`` with the metered workers."""
    with patch.object(run_spec, "worker_main", partial(_worker, Path(sys.argv[2]).parent)):
        commands.main()


def _worker(folder: Path, connection: Connection, spec: WorkerSpec) -> None:
    from everstep.ntp.uneven.comm import partial_sums
    from everstep.ntp.uneven.model import windows
    from everstep.trainer.own_loop.worker.runtime import Worker

    metered, begin_step = MeteredSteps(), Worker.begin_step

    def begin_metered_step(worker: Worker) -> None:
        metered.begin_step(worker.machine.session.step)
        if metered.counts is not None:
            file = folder / RESULT_FILE.format(worker.groups.world.rank())
            file.write_text(json.dumps({"counts": metered.counts}))
        begin_step(worker)

    with (
        patch.object(Worker, "begin_step", begin_metered_step),
        patch.object(partial_sums, "LARGE", partial_sums.LARGE // SCALE),
        patch.object(windows, "LAUNCHED", windows.LAUNCHED // SCALE),
    ):
        worker_main(connection, spec)


if __name__ == "__main__":
    run_main(main)
