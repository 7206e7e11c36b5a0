"""Decides what the exit of `everstep agent --node` tells the cluster manager."""

from __future__ import annotations

import asyncio
import os
import socket
from pathlib import Path

from everstep.elastic.agent.events import Departure
from everstep.elastic.launch.refusals import Refusal, give_up_if_refused, record_refusal
from everstep.elastic.protocol.messages import Stop
from everstep.elastic.protocol.messages.requests import StoppedBy
from everstep.elastic.store.open import open_store
from everstep.trainer.launch.exit_codes import ExitCode, outcome_line
from everstep.trainer.launch.reading.job_code import STORE_SECONDS
from everstep.trainer.launch.reading.job_file import JobFile
from everstep.trainer.launch.starting.prepare import RunRefused
from everstep.trainer.launch.starting.roles import KUBE_NODE
from everstep.trainer.model.in_subprocess import Inconclusive

TRANSIENT = (OSError, RuntimeError, Inconclusive, RunRefused)
"""The errors that an outage of storage or the network can cause."""


def agent_exit(node: int, ended: Stop | Departure | None, drained_code: int) -> tuple[int, str]:
    """Return the exit code of an agent that had joined its job, and why it leaves.

    A `drained_code` other than 0 means that the agent's supervisor restarts it after a failure.
    """
    if not isinstance(ended, Stop):
        code = drained_code if ended is Departure.DRAINED else ExitCode.UNDRAINED
        return code, f"node{node} left because {ended or 'it was asked to end at once'}."
    code = ExitCode.of(ended.outcome)
    # A restarted agent would hold its GPUs for a job that somebody has stopped on purpose.
    stops = (ExitCode.INTERRUPTED, ExitCode.SAVED) if drained_code else (ExitCode.INTERRUPTED,)
    if code in stops and ended.stopped_by is StoppedBy.COMMAND:
        code = ExitCode.COMPLETED
    return code, outcome_line(ended.outcome, ended.reason)


def report_refusal(file: JobFile, node: int, error: Exception) -> bool:
    """Tell the job why this agent cannot start, and return whether another attempt may help."""
    host = os.environ.get(KUBE_NODE) or socket.gethostname()
    refusal = Refusal(node, host, str(error), isinstance(error, TRANSIENT))
    # The file itself may be the problem, so it is not validated.
    match file.settings:
        case {"cluster": {"nodes": int(nodes)}}:
            pass
        case _:
            nodes = 1

    async def report() -> bool:
        async with (
            asyncio.timeout(STORE_SECONDS),
            open_store(file.store, Path(os.devnull)) as store,
        ):
            await record_refusal(store, file.job, refusal)
            return not await give_up_if_refused(store, file.job, nodes)

    try:
        return not file.store.endpoints or asyncio.run(report())
    except (ValueError, RuntimeError, OSError):
        # The other nodes may be training.
        return True
