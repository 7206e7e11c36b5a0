"""The process of a rank, with all that lasts as long as it does. `generation` has the rest.

A rank never exits by itself. When it has finished or cannot continue, it reports that and waits for
its worker to kill it. Its peers therefore see no broken connection, and any exit is a failure.
"""

from __future__ import annotations

import sys
import threading
import traceback
from multiprocessing.connection import Connection
from typing import NoReturn

import torch

from everstep.elastic.checkpoint.manifest import CheckpointId, Tier
from everstep.elastic.checkpoint.retries import StorageUnreadable
from everstep.elastic.faults.in_worker import InjectedFault
from everstep.elastic.protocol.messages import (
    CheckpointRefused,
    ConnectionLost,
    GuestsRefused,
    Quiesced,
    RecoveryChecked,
    ScriptRaised,
    WorkerMessage,
)
from everstep.elastic.protocol.recovery_checks import Outcome, RecoveryKind, Verdict
from everstep.elastic.run_files.output import survive_stalled_output
from everstep.elastic.snapshots.client import SnapshotLost
from everstep.elastic.worker.link import AgentLink, Received
from everstep.health.heartbeat import Activity
from everstep.trainer.megatron_loop.adapter import features, hooks, library
from everstep.trainer.megatron_loop.adapter.bridge.library import Bridge
from everstep.trainer.megatron_loop.adapter.steps.loop import CheckpointUnusable
from everstep.trainer.megatron_loop.assignment import Assignment, Gpu
from everstep.trainer.megatron_loop.errors import (
    Dismissed,
    GuestUnfit,
    Paused,
    StateChanged,
    describe,
    is_lost_peer,
)
from everstep.trainer.megatron_loop.generation import Generation, prepare
from everstep.trainer.megatron_loop.signals import outlive_managers_signals
from everstep.trainer.megatron_loop.snapshots import WeightsNotFinite
from everstep.trainer.megatron_loop.watch import Watch
from everstep.trainer.script.tracebacks import is_device_error, users_frames

MOST_FRAMES = 12


def run_rank(connection: Connection, gpu: Gpu, assignment: Assignment) -> NoReturn:
    """Run the script for one plan, and wait to be killed. `connection` leads to the worker."""
    rank = Rank(AgentLink(connection), gpu, assignment)
    rank.run(assignment)
    while True:
        threading.Event().wait()


class Rank:
    """A process's GPU, heartbeats, link to the agent and patches of Megatron.

    None of them depends on a plan. The `first` assignment only labels the first heartbeats.
    """

    def __init__(self, link: AgentLink, gpu: Gpu, first: Assignment) -> None:
        self._link, self._gpu = link, gpu.index
        self._watch = Watch(gpu, first, link)
        self._generation: Generation | None = None
        self._is_listening, self._switching = False, threading.Lock()

    def run(self, assignment: Assignment) -> None:
        """Run the script as the rank of a plan, and report how it ended.

        Only GPU and memory errors, which also end the worker, are raised.
        """
        activity, member = Activity.AWAITING_PLAN, assignment.spec.member
        try:
            self._switch_to(assignment).run()
        except Paused:
            self._link.send(Quiesced(assignment.plan.generation, member, None, False, 0.0))
        except Dismissed:
            # If the full replicas hang now, the health monitor must see that all ranks wait.
            activity = Activity.AWAITING_STEP
        except BaseException as error:
            if is_device_error(error) or isinstance(error, InjectedFault):
                raise
            self._link.send(_report_of(error, assignment, self._watch.step))
        sys.stdout.flush()
        self._watch.show(activity)

    def _switch_to(self, assignment: Assignment) -> Generation:
        if self._generation is None:
            self._set_up(is_bridge=assignment.config.megatron.bridge)
        else:
            self._generation.close()
            self._watch.follow(assignment)
        with self._switching:
            self._generation = prepare(assignment, self._link, self._watch)
            self._generation.activate(self._gpu)
        if not self._is_listening:
            # Until now, the agent's messages have waited in the socket.
            self._link.start(self._receive)
            self._is_listening = True
        return self._generation

    def _set_up(self, *, is_bridge: bool) -> None:
        survive_stalled_output()
        # The job's output follows the log, and a rank may be killed at any time.
        sys.stdout.reconfigure(line_buffering=True)  # type: ignore[union-attr]
        outlive_managers_signals()
        torch.cuda.set_device(self._gpu)
        if is_bridge:
            library.use(Bridge())
        # This node may have another Megatron than the machine that read the script's flags.
        for note in features.check():
            print(f"everstep: {note}")
        hooks.install(features.in_order())

    def _receive(self, message: Received) -> None:
        assert self._generation is not None
        self._watch.receive(message)
        with self._switching:
            self._generation.receive(message)


def _report_of(error: BaseException, assignment: Assignment, step: int) -> WorkerMessage:
    generation, member = assignment.plan.generation, assignment.spec.member
    if isinstance(error, StateChanged):
        verdict = Verdict(RecoveryKind.SAME_LAYOUT, Outcome.MISMATCH, str(error))
        return RecoveryChecked(generation, member, (verdict,))
    if isinstance(error, GuestUnfit):
        return GuestsRefused(generation, member, str(error))
    if isinstance(error, StorageUnreadable):
        wanted = assignment.plan.checkpoint or CheckpointId(assignment.plan.resume_step - 1, 0)
        return CheckpointRefused(generation, member, wanted, str(error), is_damaged=False)
    if isinstance(error, CheckpointUnusable):
        assert assignment.plan.checkpoint is not None
        return CheckpointRefused(generation, member, assignment.plan.checkpoint, describe(error))
    if (
        isinstance(error, SnapshotLost)
        and assignment.snapshots.folder
        and assignment.snapshots.restore
    ):
        # No agent holds this snapshot, so no agent would report the damage.
        on_disk = CheckpointId(
            assignment.snapshots.restore.step, assignment.snapshots.restore.generation
        )
        return CheckpointRefused(generation, member, on_disk, describe(error), Tier.LOCAL)
    frames = users_frames(error)
    if is_lost_peer(error):
        return ConnectionLost(generation, member, describe(error))
    lines = traceback.format_list(frames[-MOST_FRAMES:])
    shown = "".join(["Traceback (most recent call last):\n", *lines, describe(error)])
    step = error.step if isinstance(error, WeightsNotFinite) else step
    return ScriptRaised(generation, member, step, describe(error), shown)
