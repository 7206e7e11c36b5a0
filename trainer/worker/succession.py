"""Lets a worker's process and its standby outlive a failed rank, as the GPU's next worker.

The standby has never run the script, so it knows nothing of the failed plan. The agent reports the
failure as if the worker had died with the rank. It then kills both processes unless the GPU gets a
new worker at once, and nothing points to an error of the GPU (`elastic.agent.processes`).

The standby runs the GPU's burn-in first. If the rank's death has spoiled its context, as it may
under MPS, a new process tests the GPU and takes over.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass
from multiprocessing.connection import Connection

import msgspec

from everstep.elastic.agent.fork_server import receive_output, send_output
from everstep.elastic.agent.processes import ORPHAN_SECONDS, RankFailed, WorkerSpec
from everstep.elastic.run_files.output import STDOUT, print_to
from everstep.health.events import FaultKind
from everstep.trainer.base.children import Child, end_orphans, exit_like_child
from everstep.trainer.config.run import RunConfig
from everstep.trainer.worker.burn_in import BurnInResult, time_limit
from everstep.trainer.worker.context_policy import ContextPolicy
from everstep.trainer.worker.gpu_check import CheckedGpu
from everstep.trainer.worker.standby_context import NewWorker


@dataclass(frozen=True, slots=True)
class Legacy:
    """What a worker leaves to the next one in the same process."""

    standby: Child
    gpu: CheckedGpu
    contexts: ContextPolicy

    def introduce(self, spec: WorkerSpec, config: RunConfig) -> CheckedGpu | None:
        """Tell the standby who its worker is now, and return the GPU if it can test that."""
        connection = self.standby.connection
        gpu = self.gpu.index_on_host if self.contexts.can_start_cuda else None
        # A standby that has died is replaced when it is needed.
        with suppress(EOFError, OSError):
            connection.send(NewWorker(spec, config, gpu))
            send_output(connection, STDOUT)
            if gpu is not None and connection.poll(time_limit(spec, config) / 2):
                result: BurnInResult = connection.recv()
                # A wrong result counts, since a second test may miss it.
                if result.kind is FaultKind.SDC:
                    return self.gpu._replace(burn_in=result, dying=())
        return None


def outlive(
    agent: Connection, status: int, standby: Child, others: Collection[Child]
) -> WorkerSpec:
    """End all children but the standby, report the rank's `status`, and await the next identity."""
    deadline = time.monotonic() + ORPHAN_SECONDS

    def check_time() -> None:
        # The recovery must not wait for a process that storage or the driver holds.
        if time.monotonic() > deadline:
            exit_like_child(status)

    end_orphans(but=[standby], while_waiting=check_time)
    for child in others:
        os.close(child.sentinel)
        child.connection.close()
    sys.stdout.flush()
    agent.send_bytes(msgspec.msgpack.encode([RankFailed(status)]))
    # An empty message follows the last one that was meant for the failed worker.
    while agent.recv_bytes():
        pass
    print_to(receive_output(agent))
    spec: WorkerSpec = agent.recv()
    return spec
