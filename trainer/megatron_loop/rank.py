"""The process of one rank, which runs the user's script as torchrun would, until the next restart.

A rank never exits by itself. When it has finished or cannot continue, it reports that and waits for
its worker to kill it. Its peers therefore see no broken connection, and any exit is a failure.
"""

from __future__ import annotations

import atexit
import gc
import sys
import threading
import time
import traceback
from multiprocessing.connection import Connection
from typing import NoReturn

import torch
from setproctitle import setproctitle

from everstep.elastic.checkpoint.manifest import CheckpointId, Tier
from everstep.elastic.checkpoint.retries import StorageUnreadable
from everstep.elastic.faults.in_worker import InjectedFault
from everstep.elastic.protocol.messages import (
    CheckpointRefused,
    ConnectionLost,
    GuestsRefused,
    Quiesced,
    ScriptRaised,
    WorkerMessage,
)
from everstep.elastic.run_files.output import survive_stalled_output
from everstep.elastic.run_files.script_output import RESTARTS, STARTS, mark_of
from everstep.elastic.snapshots.client import SnapshotLost
from everstep.elastic.worker.link import AgentLink, Received
from everstep.health.heartbeat import Activity
from everstep.trainer.megatron_loop import worlds
from everstep.trainer.megatron_loop.adapter.bridge import library as bridge_library
from everstep.trainer.megatron_loop.adapter.steps import (
    arguments,
    data_indexes,
    hyperparameters,
    phases,
    workarounds,
)
from everstep.trainer.megatron_loop.adapter.steps.loop import CheckpointUnusable
from everstep.trainer.megatron_loop.assignment import Assignment
from everstep.trainer.megatron_loop.errors import Dismissed, GuestUnfit, Paused, is_lost_peer
from everstep.trainer.megatron_loop.guest import GuestRank
from everstep.trainer.megatron_loop.guest_exchange import GuestCheck, GuestExchange
from everstep.trainer.megatron_loop.guest_rendezvous import GuestRendezvous
from everstep.trainer.megatron_loop.reruns import Reruns
from everstep.trainer.megatron_loop.signals import outlive_managers_signals
from everstep.trainer.megatron_loop.snapshots import WeightsNotFinite
from everstep.trainer.megatron_loop.steps import Steps
from everstep.trainer.megatron_loop.votes import Votes
from everstep.trainer.megatron_loop.watch import Watch
from everstep.trainer.script import snapshot as user_code
from everstep.trainer.script.tracebacks import is_device_error, users_frames

MOST_ERROR_CHARACTERS, MOST_FRAMES = 2000, 12


def run_rank(connection: Connection, assignment: Assignment) -> NoReturn:
    """Run the script. Only GPU and memory errors, which also end the worker, are raised."""
    link = AgentLink(connection)
    watch = Watch(assignment, link)
    activity = Activity.AWAITING_PLAN
    try:
        _prepare(assignment)
        (_run_guest if assignment.guest else _run_full_replica)(assignment, link, watch)
    except Paused:
        link.send(Quiesced(assignment.plan.generation, assignment.spec.member, None, False, 0.0))
    except Dismissed:
        # If the full replicas hang now, the health monitor must see that all ranks wait.
        activity = Activity.AWAITING_STEP
    except BaseException as error:
        if is_device_error(error) or isinstance(error, InjectedFault):
            raise
        link.send(_report_of(error, assignment, watch.step))
    sys.stdout.flush()
    watch.show(activity)
    while True:
        threading.Event().wait()


def _prepare(assignment: Assignment) -> None:
    setproctitle(
        f"everstep {assignment.config.job} {assignment.spec.member} rank {assignment.rank}"
    )
    worlds.set_variables(assignment)
    survive_stalled_output()
    # The job's output follows the log, and a rank may be killed at any time.
    sys.stdout.reconfigure(line_buffering=True)  # type: ignore[union-attr]
    how = RESTARTS if assignment.snapshots.holders else STARTS
    print(mark_of(assignment.rank, assignment.plan.generation, how))
    outlive_managers_signals()
    torch.cuda.set_device(assignment.gpu)
    workarounds.install()
    data_indexes.install()
    arguments.install()
    if assignment.config.megatron.bridge:
        bridge_library.install()
    hyperparameters.install(is_updated=assignment.snapshots.command is not None)


def _run_full_replica(assignment: Assignment, link: AgentLink, watch: Watch) -> None:
    spec, guests = assignment.spec, GuestCheck(assignment, link)
    store = worlds.join(assignment)
    if assignment.world_size != assignment.config.parallel.devices or assignment.plan.guests:
        replicas = worlds.divide_global_batch(assignment)
        if assignment.plan.guests:
            rendezvous = GuestRendezvous(worlds.store_of_megatron(assignment), assignment)
            guests = GuestExchange(assignment, link, rendezvous, replicas)
    # Megatron measures --exit-duration-in-mins by the wall clock.
    job_started = time.time() - (spec.clock.now() - spec.started_at)  # noqa: TID251
    phases.install(spec.token)
    steps = Steps(assignment, link, watch, job_started, guests)
    steps.votes = Votes(store, assignment.rank, assignment.world_size)
    Reruns(assignment, link, watch, steps)
    watch.install()

    def receive(message: Received) -> None:
        watch.receive(message)
        steps.receive(message)

    link.start(receive)
    try:
        _run_script(assignment)
    except torch.OutOfMemoryError as error:
        if not assignment.plan.guests:
            raise
        # The GPU is not to blame, and without the buffers for guests the job may fit.
        raise GuestUnfit(f"a full replica that serves guests raised {_describe(error)}") from None
    _exit_as_python_does()
    steps.script_ended()


def _run_guest(assignment: Assignment, link: AgentLink, watch: Watch) -> None:
    # The store of the guest's world lives as long as this variable.
    _store = worlds.join(assignment)
    rendezvous = GuestRendezvous(worlds.store_of_megatron(assignment), assignment)
    guest = GuestRank(assignment, link, watch, rendezvous, worlds.divide_global_batch(assignment))
    watch.install()
    link.start(watch.receive)
    try:
        _run_script(assignment)
        raise RuntimeError("the script ended without training")
    except (Exception, SystemExit) as error:
        # The full replicas may be able to do what this guest cannot.
        is_unfit = not guest.has_computed and not is_device_error(error)
        if is_lost_peer(error) or isinstance(error, InjectedFault):
            raise
        if is_unfit or isinstance(error, torch.OutOfMemoryError):
            traceback.print_exc()
            raise GuestUnfit(
                f"a guest at TP{assignment.degree} raised {_describe(error)}"
            ) from None
        raise


def _run_script(assignment: Assignment) -> None:
    script = assignment.config.script.called
    assert script is not None
    sys.argv = [script.path, *script.arguments]
    sys.path.insert(0, str(user_code.script_folder(script.path)))
    try:
        user_code.run_script(script.path)
    except SystemExit as exit:
        if exit.code:
            raise


def _exit_as_python_does() -> None:
    """Wait for the GPU, and close files and loggers as the interpreter would at exit."""
    torch.cuda.synchronize()
    atexit._run_exitfuncs()
    gc.collect()
    sys.stdout.flush()


def _report_of(error: BaseException, assignment: Assignment, step: int) -> WorkerMessage:
    generation, member = assignment.plan.generation, assignment.spec.member
    if isinstance(error, GuestUnfit):
        return GuestsRefused(generation, member, str(error))
    if isinstance(error, StorageUnreadable):
        wanted = assignment.plan.checkpoint or CheckpointId(assignment.plan.resume_step - 1, 0)
        return CheckpointRefused(generation, member, wanted, str(error), is_damaged=False)
    if isinstance(error, CheckpointUnusable):
        assert assignment.plan.checkpoint is not None
        return CheckpointRefused(generation, member, assignment.plan.checkpoint, _describe(error))
    if (
        isinstance(error, SnapshotLost)
        and assignment.snapshots.folder
        and assignment.snapshots.restore
    ):
        # No agent holds this snapshot, so no agent would report the damage.
        on_disk = CheckpointId(
            assignment.snapshots.restore.step, assignment.snapshots.restore.generation
        )
        return CheckpointRefused(generation, member, on_disk, _describe(error), Tier.LOCAL)
    frames = users_frames(error)
    if is_lost_peer(error):
        return ConnectionLost(generation, member, _describe(error))
    lines = traceback.format_list(frames[-MOST_FRAMES:])
    shown = "".join(["Traceback (most recent call last):\n", *lines, _describe(error)])
    step = error.step if isinstance(error, WeightsNotFinite) else step
    return ScriptRaised(generation, member, step, _describe(error), shown)


def _describe(error: BaseException) -> str:
    text = "".join(traceback.format_exception_only(error)).strip()
    if len(text) > MOST_ERROR_CHARACTERS:
        # torch's errors of checkpoints quote whole tracebacks, which end with the reason.
        text = f"{text[: MOST_ERROR_CHARACTERS // 2]} ... {text[-MOST_ERROR_CHARACTERS // 2 :]}"
    return text.encode(errors="replace").decode()
