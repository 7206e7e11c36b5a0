"""The process of one rank: it runs the user's script as torchrun would, for one generation.

It never exits by itself. When it is done, or cannot go on, it says so and waits to be killed by its
worker: so its peers see no broken connection, and any exit is a failure.
"""

from __future__ import annotations

import atexit
import gc
import os
import sys
import threading
import time
import traceback
from datetime import timedelta
from multiprocessing.connection import Connection
from typing import NoReturn

import torch
import torch.distributed as dist
from setproctitle import setproctitle

from everstep.elastic.checkpoint.manifest import CheckpointId, Tier
from everstep.elastic.faults.in_worker import InjectedFault
from everstep.elastic.protocol.messages import (
    CheckpointRefused,
    ConnectionLost,
    Quiesced,
    ScriptRaised,
    WorkerMessage,
)
from everstep.elastic.rendezvous.client import RendezvousStore
from everstep.elastic.run_files.script_output import RESTARTS, STARTS, mark_of
from everstep.elastic.snapshots.client import SnapshotLost
from everstep.elastic.worker.link import AgentLink, Received
from everstep.health.heartbeat import Activity
from everstep.trainer.megatron_loop.adapter import (
    arguments,
    data_indexes,
    fewer_replicas,
    workarounds,
)
from everstep.trainer.megatron_loop.adapter.loop import CheckpointUnusable
from everstep.trainer.megatron_loop.assignment import Assignment
from everstep.trainer.megatron_loop.errors import is_lost_peer
from everstep.trainer.megatron_loop.reruns import Reruns
from everstep.trainer.megatron_loop.signals import outlive_managers_signals
from everstep.trainer.megatron_loop.snapshots import WeightsNotFinite
from everstep.trainer.megatron_loop.steps import Paused, Steps
from everstep.trainer.megatron_loop.votes import Votes
from everstep.trainer.megatron_loop.watch import Watch
from everstep.trainer.script import snapshot as user_code
from everstep.trainer.script.tracebacks import is_device_error, users_frames

FOREVER = timedelta(days=365)
"""The health monitor ends a wait that is too long, and knows whom to blame."""
MOST_ERROR_CHARACTERS, MOST_FRAMES = 2000, 12


def run_rank(connection: Connection, assignment: Assignment) -> NoReturn:
    """Run the script. Raises only what ends the worker too: errors of the GPU or of memory."""
    link = AgentLink(connection)
    watch = Watch(assignment, link)
    try:
        _run(assignment, link, watch)
    except Paused:
        link.send(Quiesced(assignment.plan.generation, assignment.spec.member, None, False, 0.0))
    except BaseException as error:
        if is_device_error(error) or isinstance(error, InjectedFault):
            raise
        link.send(_report_of(error, assignment, watch.step))
    sys.stdout.flush()
    watch.show(Activity.AWAITING_PLAN)
    while True:
        threading.Event().wait()


def _run(assignment: Assignment, link: AgentLink, watch: Watch) -> None:
    config, spec = assignment.config, assignment.spec
    script = config.script.called
    assert script is not None
    setproctitle(f"everstep {config.job} {spec.member} rank {assignment.rank}")
    os.environ.update(_torchrun_variables(assignment))
    # The job's output follows the log, and a rank may be killed at any time.
    sys.stdout.reconfigure(line_buffering=True)  # type: ignore[union-attr]
    print(
        mark_of(
            assignment.rank,
            assignment.plan.generation,
            RESTARTS if assignment.snapshots.holders else STARTS,
        )
    )
    outlive_managers_signals()
    torch.cuda.set_device(assignment.gpu)
    workarounds.install()
    data_indexes.install()
    arguments.install()
    if assignment.world_size < config.parallel.devices:
        fewer_replicas.install(config.parallel.devices)
    # Megatron measures --exit-duration-in-mins by the wall clock.
    job_started = time.time() - (spec.clock.now() - spec.started_at)  # noqa: TID251
    steps = Steps(assignment, link, watch, job_started)
    Reruns(assignment, link, watch, steps)
    watch.install()

    def receive(message: Received) -> None:
        watch.receive(message)
        steps.receive(message)

    link.start(receive)
    steps.votes = Votes(_meet(assignment), assignment.rank, assignment.world_size)
    sys.argv = [script.path, *script.arguments]
    sys.path.insert(0, str(user_code.script_folder(script.path)))
    try:
        user_code.run_script(script.path)
    except SystemExit as exit:
        if exit.code:
            raise
    _exit_as_python_does()
    steps.script_ended()


def _torchrun_variables(assignment: Assignment) -> dict[str, str]:
    nodes = [member.device.node for _, member in assignment.plan.placement]
    numbers = {
        "RANK": assignment.rank,
        "WORLD_SIZE": assignment.world_size,
        "LOCAL_RANK": assignment.gpu,
        "LOCAL_WORLD_SIZE": nodes.count(assignment.node),
        "GROUP_RANK": sorted(set(nodes)).index(assignment.node),
        "GROUP_WORLD_SIZE": len(set(nodes)),
    }
    return {name: str(number) for name, number in numbers.items()}


def _meet(assignment: Assignment) -> dist.TCPStore:
    """Start the store of this generation in rank 0, and tell torch where it is."""
    spec, key = assignment.spec, f"{assignment.plan.generation}/master"
    meeting = RendezvousStore(assignment.plan.rendezvous, FOREVER.total_seconds(), spec.token)
    if assignment.rank == 0:
        store = dist.TCPStore(spec.host, 0, None, True, FOREVER, wait_for_workers=False)
        meeting.set(key, f"{spec.host}:{store.port}")
    host, _, port = meeting.get(key).decode().rpartition(":")
    if assignment.rank != 0:
        store = dist.TCPStore(host, int(port), None, False, FOREVER)
    # The agent keeps a generation's keys only while one of its ranks is connected.
    atexit.register(meeting.close)
    os.environ.update(MASTER_ADDR=host, MASTER_PORT=port, TORCHELASTIC_USE_AGENT_STORE="True")
    return store


def _exit_as_python_does() -> None:
    """Let the GPU finish, and files and loggers be closed."""
    torch.cuda.synchronize()
    atexit._run_exitfuncs()
    gc.collect()
    sys.stdout.flush()


def _report_of(error: BaseException, assignment: Assignment, step: int) -> WorkerMessage:
    generation, member = assignment.plan.generation, assignment.spec.member
    if isinstance(error, CheckpointUnusable):
        assert assignment.plan.checkpoint is not None
        return CheckpointRefused(generation, member, assignment.plan.checkpoint, _told(error))
    if (
        isinstance(error, SnapshotLost)
        and assignment.snapshots.folder
        and assignment.snapshots.restore
    ):
        # No agent has it, so none would report the damage.
        on_disk = CheckpointId(
            assignment.snapshots.restore.step, assignment.snapshots.restore.generation
        )
        return CheckpointRefused(generation, member, on_disk, _told(error), Tier.LOCAL)
    frames = users_frames(error)
    if is_lost_peer(error):
        return ConnectionLost(generation, member, _told(error))
    lines = traceback.format_list(frames[-MOST_FRAMES:])
    shown = "".join(["Traceback (most recent call last):\n", *lines, _told(error)])
    step = error.step if isinstance(error, WeightsNotFinite) else step
    return ScriptRaised(generation, member, step, _told(error), shown)


def _told(error: BaseException) -> str:
    text = "".join(traceback.format_exception_only(error)).strip()
    if len(text) > MOST_ERROR_CHARACTERS:
        # torch's errors of checkpoints quote whole tracebacks, which end with the reason.
        text = f"{text[: MOST_ERROR_CHARACTERS // 2]} ... {text[-MOST_ERROR_CHARACTERS // 2 :]}"
    return text.encode(errors="replace").decode()
