"""The process of a rank, with all that lasts as long as it does. `generation` has the rest.

The script starts as under torchrun, and everstep hooks into Megatron once that is imported. If a
standby could not preload it, the process has not even loaded torch by then, which is why this
module imports the rest of everstep so late. Only the script and its imports start CUDA.

A rank never exits by itself. When it has finished or cannot continue, it reports that and waits for
its worker to kill it. Its peers therefore see no broken connection, and any exit is a failure,
except with `PRELOAD_UNFIT`.
"""

from __future__ import annotations

import os
import sys
import threading
from collections.abc import Sequence
from contextlib import ExitStack, nullcontext
from dataclasses import replace
from multiprocessing.connection import Connection
from typing import TYPE_CHECKING, Final, NoReturn

from setproctitle import setproctitle

from everstep.elastic.protocol.messages import ConnectionLost
from everstep.elastic.run_files.output import survive_stalled_output
from everstep.elastic.run_files.script_output import RESTARTS, STARTS, mark_of
from everstep.elastic.worker.link import AgentLink, Received
from everstep.health.heartbeat import Activity
from everstep.trainer.megatron_loop import variables
from everstep.trainer.megatron_loop.adapter import preloading
from everstep.trainer.megatron_loop.adapter.imports import BRIDGE_LOOP, MEGATRON_LOOP, when_imported
from everstep.trainer.megatron_loop.assignment import Assignment, Gpu
from everstep.trainer.megatron_loop.signals import outlive_managers_signals
from everstep.trainer.script import snapshot

if TYPE_CHECKING:
    from everstep.trainer.megatron_loop.generation import Generation
    from everstep.trainer.megatron_loop.watch import Watch

PRELOAD_UNFIT: Final = 213
"""The exit code with which a rank asks its worker to start it again, with nothing preloaded."""


class Rank:
    """A process's GPU, heartbeats, link to the agent and patches of Megatron.

    None of them depends on a plan. `preloaded` has the script's imports that were made in advance.
    """

    def __init__(self, worker: Connection, gpu: Gpu, preloaded: Sequence[snapshot.Import]) -> None:
        self._link, self._gpu, self._preloaded = AgentLink(worker), gpu, preloaded
        self._watch: Watch | None = None
        self._generation: Generation | None = None
        self._is_listening, self._switching = False, threading.Lock()

    def set_variables(self, assignment: Assignment) -> bool:
        """Set torchrun's variables, or report that the ranks cannot meet and return False."""
        try:
            variables.set_variables(assignment, self._gpu.index)
        except variables.RendezvousLost as error:
            generation, member = assignment.plan.generation, assignment.spec.member
            self._link.send(ConnectionLost(generation, member, str(error)))
            return False
        return True

    def run(self, assignment: Assignment) -> None:
        """Run the script as the rank of a plan, and report how it ended.

        Only GPU and memory errors, which also end the worker, are raised.
        """
        if self._watch is None:
            _set_up_process()
        setproctitle(assignment.title)
        how = RESTARTS if assignment.snapshots.holders else STARTS
        print(mark_of(assignment.rank, assignment.plan.generation, how))
        activity = Activity.AWAITING_PLAN
        try:
            self._run_with_hooks(assignment)
        except BaseException as error:
            from everstep.trainer.megatron_loop import error_reports

            if error_reports.ends_worker(error):
                raise
            step = self._watch.step if self._watch else assignment.plan.resume_step
            if report := error_reports.report_of(error, assignment, step):
                self._link.send(report)
            else:
                # If the full replicas hang now, the health monitor must see that all ranks wait.
                activity = Activity.AWAITING_STEP
        sys.stdout.flush()
        if self._watch is not None:
            self._watch.show(activity)

    def wait_to_be_killed(self) -> NoReturn:
        """Keep the rank's connections open until its worker ends it."""
        while True:
            threading.Event().wait()

    def _run_with_hooks(self, assignment: Assignment) -> None:
        loop = BRIDGE_LOOP if assignment.config.megatron.bridge else MEGATRON_LOOP
        preloaded, self._preloaded = self._preloaded, ()
        with ExitStack() as ending:
            # The hooks import more of a preloaded Megatron, before the script can point to it.
            with preloading.conditions_of(preloaded[-1]) if preloaded else nullcontext():
                when_imported(loop, lambda: ending.enter_context(self._join(assignment).running()))
            preloading.set_cuda_variables(preloaded)
            preloading.check_imports(preloaded, _start_again)
            _run_script(assignment)
            if not self._is_listening:
                raise RuntimeError(f"The script ended without importing {loop}.")

    def _join(self, assignment: Assignment) -> Generation:
        from everstep.trainer.megatron_loop.generation import install_hooks, prepare
        from everstep.trainer.megatron_loop.watch import Watch

        if self._watch is None or self._generation is None:
            gpu = replace(self._gpu, index=_local_rank())
            self._watch = Watch(gpu, assignment, self._link)
            install_hooks(is_bridge=assignment.config.megatron.bridge)
        else:
            self._generation.close()
            self._watch.follow(assignment)
        with self._switching:
            self._generation = prepare(assignment, self._link, self._watch)
            self._generation.activate()
        if not self._is_listening:
            # Until now, the agent's messages have waited in the socket.
            self._link.start(self._receive)
            self._is_listening = True
        return self._generation

    def _receive(self, message: Received) -> None:
        assert self._watch is not None and self._generation is not None
        self._watch.receive(message)
        with self._switching:
            self._generation.receive(message)


def _set_up_process() -> None:
    survive_stalled_output()
    # The job's output follows the log, and a rank may be killed at any time.
    sys.stdout.reconfigure(line_buffering=True)  # type: ignore[union-attr]
    outlive_managers_signals()
    when_imported("torch", _default_to_own_gpu)


def _default_to_own_gpu() -> None:
    """Select the rank's GPU as soon as CUDA starts, since GPU 0 may be the one that has failed."""
    from torch import cuda

    # `set_device` would create the context, before the script has set all of its variables.
    cuda._lazy_call(lambda: cuda._maybe_exchange_device(_local_rank()))


def _local_rank() -> int:
    """Return the index of the rank's GPU, even if a wrapper or the script has hidden the others."""
    is_alone = "," not in os.environ.get("CUDA_VISIBLE_DEVICES", ",")
    return 0 if is_alone else int(os.environ["LOCAL_RANK"])


def _start_again(why: str) -> NoReturn:
    print(f"everstep: Recoveries must wait for Megatron's import, because {why}.", flush=True)
    os._exit(PRELOAD_UNFIT)


def _run_script(assignment: Assignment) -> None:
    script = assignment.config.script.called
    assert script is not None
    try:
        snapshot.run_command(script)
    except SystemExit as exit:
        if exit.code:
            raise
