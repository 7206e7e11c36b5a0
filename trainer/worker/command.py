"""A rank at the level "restarts", which runs the user's command untouched, as torchrun does.

The command is a child of this process, and knows nothing of everstep. It reports no steps, so the
worker watches it from outside. Like any rank, this process says how the command ended and waits to
be killed, or else dies if the GPU may be at fault.
"""

from __future__ import annotations

import os
import signal
import sys
import time
from contextlib import suppress
from functools import partial
from multiprocessing.connection import Connection
from typing import Final

import msgspec
import psutil
from setproctitle import setproctitle

from everstep.elastic.agent.fork_server import MANAGERS_SIGNALS
from everstep.elastic.controller.base.errors import mentions
from everstep.elastic.faults.schema import FaultPhase
from everstep.elastic.linux.spool import own_output_size
from everstep.elastic.linux.system_calls import PR_SET_PDEATHSIG, adopt_orphans, call
from everstep.elastic.protocol.messages import (
    AgentMessage,
    ConnectionLost,
    Quiesce,
    Quiesced,
    RecoveryPhase,
    ResumeChosen,
    ScriptEnded,
    ScriptRaised,
    WorkerMessage,
)
from everstep.elastic.run_files.script_output import TRAINS, mark_of
from everstep.elastic.worker.link import AgentLink
from everstep.health.error_causes import ErrorCause
from everstep.trainer.base.assignment import Gpu, RankContext
from everstep.trainer.base.children import end_orphans, exit_like_child, receive
from everstep.trainer.base.crash_record import recording_errors
from everstep.trainer.base.interruption import in_background
from everstep.trainer.base.variables import RendezvousLost, set_variables
from everstep.trainer.config.errors import InputRefused
from everstep.trainer.features.hangs.faults import RankFaults
from everstep.trainer.hooks.command_startup import with_startup
from everstep.trainer.script.plain_load import why_no_restart
from everstep.trainer.worker.command_exits import (
    Cause,
    cause_of,
    output_since,
    saved_before_early_exit,
    status_behind_shell,
)
from everstep.trainer.worker.command_guard import (
    clear_partial_saves,
    damage_to_repeat,
    why_not_to_start,
)
from everstep.trainer.worker.command_resume import choose, share, shared
from everstep.trainer.worker.hooks_again import await_moment

GRACE_SECONDS: Final = 30.0
"""The time between SIGTERM and SIGKILL after another rank's failure, as under torchrun."""
POLL_SECONDS: Final = 0.1
SHOWN_LINES = 30
_IGNORED_SIGNALS: Final = (*MANAGERS_SIGNALS, signal.SIGINT, signal.SIGPIPE, signal.SIGXFSZ)


def run_command(worker: Connection) -> None:
    """Wait to be assigned a rank, and run the job's command for it."""
    gpu, assignment = receive(worker)
    with recording_errors(assignment.spec):
        adopt_orphans()
        try:
            _Command(worker, gpu, assignment).run()
        finally:
            end_orphans(but=())


class _Command:
    """One run of the command, with all the processes that it starts."""

    def __init__(self, worker: Connection, gpu: Gpu, assignment: RankContext) -> None:
        self._worker = worker
        self._link = AgentLink(worker)
        self._gpu = gpu.index
        self._assignment = assignment
        self._sender = assignment.plan.generation, assignment.spec.member
        self._faults = RankFaults(gpu, assignment, self._link)
        self._pid = self._output_begins = 0
        self._status: int | None = None
        self._must_stop = self._got_sigterm = False

    def run(self) -> None:
        """Run the command until the worker stops the rank, or is gone."""
        report = self._start()
        # The kernel would end only this process with the worker, and leave the command running.
        call("prctl", PR_SET_PDEATHSIG, 0)
        with suppress(EOFError, ConnectionError):
            if report := report or self._wait_for_exit():
                self._link.send(report)
            while not self._must_stop:
                self._listen()
            self._terminate()
            self._link.send(Quiesced(*self._sender, 0.0))
            while True:
                self._listen()

    def _start(self) -> WorkerMessage | None:
        """Start the command, or return why this rank cannot."""
        assignment = self._assignment
        script = self._assignment.config.script.called
        assert script is not None
        setproctitle(assignment.title)
        print(mark_of(assignment.rank, assignment.plan.generation, TRAINS), flush=True)
        self._output_begins = own_output_size(assignment.spec.spool)
        # Slurm signals all processes of a job, and the command may then exit before its end.
        signal.signal(signal.SIGTERM, lambda *_: setattr(self, "_got_sigterm", True))
        os.environ.setdefault("TORCH_NCCL_ASYNC_ERROR_HANDLING", "1")
        with suppress(OSError):  # An earlier run's exception must not explain this one's death.
            assignment.spec.error_file.unlink()
        command = script.command(os.environ.get("PYTHON_EXEC", sys.executable))
        try:
            set_variables(assignment, _show_own_gpus(assignment, self._gpu))
            added = self._choose_resume() if assignment.rank == 0 else shared(assignment)
            if added is None:
                return None
            if (
                0 < assignment.rank == assignment.ranks_on_node[0]
                and assignment.plan.generation > 1
            ):
                clear_partial_saves(assignment.config, is_first_rank=False)
            command += added
            variables = with_startup(os.environ)
            self._pid = os.posix_spawnp(command[0], command, variables, setsigdef=_IGNORED_SIGNALS)
        except RendezvousLost as error:
            return ConnectionLost(*self._sender, str(error))
        except OSError as error:
            problem = f"{command[0]} cannot be started: {error.strerror}"
            return ScriptRaised(*self._sender, 0, problem, problem)
        for phase in RecoveryPhase:
            self._link.send(assignment.phase_done(phase))
        if (
            assignment.config.megatron.error_with_hooks
            and assignment.rank == len(assignment.world) - 1
        ):
            in_background(self._ask_for_hooks, "hooks again")
        return None

    def _ask_for_hooks(self) -> None:
        spec = self._assignment.spec
        output = partial(output_since, spec.spool, self._output_begins)
        request = await_moment(self._assignment.config, spec.error_file.parent.parent, output)
        if request is not None and self._status is None and not self._must_stop:
            self._link.send(ScriptRaised(*self._sender, 0, request.reason, "", None, request))

    def _choose_resume(self) -> tuple[str, ...] | None:
        """Return the arguments that all ranks add, or report why none may start and return None."""
        assignment = self._assignment
        config = assignment.config
        generation = assignment.plan.generation
        is_restart = generation > 1
        run_dir = assignment.spec.error_file.parent.parent
        arguments = None
        try:
            choice = choose(config.megatron.resume_arguments, is_restart=is_restart)
            refusal = "" if choice.arguments else why_not_to_start(config, run_dir, generation)
            refusal = refusal or damage_to_repeat(config)
        except InputRefused as error:
            last_line = str(error).strip().rpartition("\n")[2]
            problem = f"a failed check of whether the script resumes ({last_line})"
            self._link.send(ScriptRaised(*self._sender, 0, problem, str(error)))
        except OSError as error:
            problem = f"unreadable checkpoints ({type(error).__name__}: {error})"
            self._link.send(ScriptRaised(*self._sender, 0, problem, problem))
        else:
            if refusal:
                self._link.send(ScriptRaised(*self._sender, 0, refusal, "", ErrorCause.REFUSAL))
            else:
                arguments = choice.arguments
                clear_partial_saves(config, is_first_rank=True, is_restart=is_restart)
                warning = why_no_restart(config) or choice.warning
                self._link.send(ResumeChosen(*self._sender, arguments, warning))
        share(assignment, arguments)
        return arguments

    def _wait_for_exit(self) -> WorkerMessage | None:
        """Return how the command ended, or None if the ranks are told to stop first."""
        while self._status is None and not self._must_stop:
            self._listen()
            self._faults.fire(FaultPhase.FORWARD, 0)
            self._reap()
        if self._status is None or self._must_stop:
            return None
        if self._got_sigterm:
            return ScriptEnded(*self._sender, -1, is_early=True)
        output = output_since(self._assignment.spec.spool, self._output_begins)
        if self._status == 0:
            saved = saved_before_early_exit(output, self._assignment.config.script.arguments)
            return ScriptEnded(*self._sender, (saved or 0) - 1, is_unfinished=saved is not None)
        cause, said = cause_of(self._status, output)
        if cause is Cause.DEVICE:
            raise RuntimeError(said)
        if cause is Cause.SIGNAL:
            end_orphans(but=())
            exit_like_child(self._status)
        # A dead peer can cause any error, so the report of the first failure gets a head start.
        seconds = self._assignment.spec.health.corroboration_seconds
        until = time.monotonic() + seconds * (2 if cause is Cause.PEER else 0.5)
        while time.monotonic() < until:
            self._listen()
            if self._must_stop:
                return None
        if cause is Cause.PEER:
            return ConnectionLost(*self._sender, said)
        error = f"exit code {self._status}: {said}".removesuffix(": ")
        shown = "\n".join(output[-SHOWN_LINES:])
        megatron = self._assignment.config.megatron
        is_in_read = megatron.facts_from == "read" and mentions(megatron.why_no_hooks or "", said)
        return ScriptRaised(*self._sender, 0, error, shown, is_in_read=is_in_read)

    def _terminate(self) -> None:
        """Send SIGTERM, and wait for all processes, since a shell may end before its command."""
        for process in () if self._got_sigterm else psutil.Process().children(recursive=True):
            with suppress(psutil.Error):
                process.terminate()
                process.resume()  # A stopped process handles no signal.
        while self._reap():
            self._listen()

    def _listen(self) -> None:
        if self._worker.poll(POLL_SECONDS):
            message = msgspec.msgpack.decode(self._worker.recv_bytes(), type=AgentMessage)
            self._must_stop |= isinstance(message, Quiesce)
            self._faults.receive(message)

    def _reap(self) -> bool:
        """Collect the processes that have ended, and return whether any is left."""
        with suppress(ChildProcessError):
            while (ended := os.waitpid(-1, os.WNOHANG))[0]:
                if ended[0] == self._pid:
                    self._status = status_behind_shell(os.waitstatus_to_exitcode(ended[1]))
            return True
        return False


def _show_own_gpus(assignment: RankContext, gpu: int) -> int:
    """Number the GPUs of the node's ranks from 0, and return this rank's number.

    Scripts count on a local rank 0, and often take RANK modulo the number of GPUs or of local ranks
    as their GPU. Without this, that could be a failed GPU.
    """
    own = assignment.spec.member.device
    devices = [member.device for member in assignment.world if member.device.node == own.node]
    gpus = [gpu - own.index + device.index for device in devices]
    listed = os.environ.get("CUDA_VISIBLE_DEVICES")
    names = [*map(str, range(max(gpus) + 1))] if listed is None else listed.split(",")
    per_node = assignment.config.cluster.devices_per_node
    first_rank = [member.device for member in assignment.world].index(devices[0])
    could_pick_unused = len(gpus) < per_node and first_rank % per_node != 0
    if (could_pick_unused or gpus != [*range(len(gpus))]) and max(gpus) < len(names):
        os.environ["CUDA_VISIBLE_DEVICES"] = ",".join(names[index] for index in gpus)
    return devices.index(own)
