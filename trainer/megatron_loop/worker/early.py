"""A worker that is forked before its agent exists, so that its standby can import Megatron.

`trainer.launch.starting.head_start` starts it, and decides whether the job may use it. Importing
this module does not load torch.
"""

from __future__ import annotations

import os
import signal
import sys
from contextlib import suppress
from dataclasses import dataclass
from multiprocessing.connection import Connection

from everstep.elastic.agent import fork_server
from everstep.elastic.agent.processes import WorkerSpec
from everstep.elastic.linux.system_calls import adopt_orphans
from everstep.elastic.run_files.output import STDOUT
from everstep.trainer.megatron_loop.adapter.preloading import changes_since
from everstep.trainer.megatron_loop.base.children import Child
from everstep.trainer.script import code_archive


@dataclass(frozen=True, slots=True)
class EarlyStandby:
    """A standby that does not know its job yet, and the GPU and variables that it began with."""

    child: Child
    gpu: int
    variables: dict[str, str]

    def introduce(self, job: str, spec: WorkerSpec) -> None:
        """Give the process all that it would inherit if this worker forked it now."""
        # A standby that has died is replaced when it is needed.
        with suppress(OSError):
            fork_server.send_output(self.child.connection, STDOUT)
            changes = fork_server.Changes.of(changes_since(self.variables))
            self.child.connection.send((job, spec, changes))


standbys: list[EarlyStandby] = []
"""This worker's early standby, if it has one."""


def set_gpu_variables(gpu: int) -> None:
    """Set the variables that all children of a GPU's worker inherit."""
    # A library may read this while a standby preloads it.
    os.environ["LOCAL_RANK"] = str(gpu)
    # Otherwise the title erases /proc/PID/environ, which identifies the job of this process.
    os.environ.setdefault("SPT_NOENV", "1")


def main(agent: Connection, gpu: int) -> None:
    """Fork a standby for the fork server's code, and wait to become the worker of `gpu`."""
    from everstep.trainer.megatron_loop.worker.standby import Standby

    adopt_orphans()
    if code := code_archive.current():
        set_gpu_variables(gpu)
        standby = Standby("", None, code, files=b"", wrapper=(), may_preload=True)
        standbys.append(EarlyStandby(Child(standby.run, [agent]), gpu, dict(os.environ)))
    try:
        changes: fork_server.Changes = agent.recv()
        changes.apply()
        code_archive.keep_current()
        sys.exit(fork_server.serve(agent))
    except (EOFError, ConnectionError):
        # An import may have started processes too.
        os.killpg(0, signal.SIGKILL)
