"""The process of a rank, with all that lasts as long as it does. `generation` has the rest.

The script starts as under torchrun, and everstep hooks into Megatron once that is imported. If a
standby could not preload it, the process has not even loaded torch by then, which is why this
module imports the rest of everstep so late. Only the script and its imports start CUDA.

A rank never exits by itself. When it has finished or cannot continue, it reports that and waits, so
its peers see no broken connection, and any exit is a failure, except with `PRELOAD_UNFIT`. Then its
worker either kills it, or lets it undo the script and run it again for the next plan.

Where an exit of everstep's making would run the user's cleanup code, the rank does not leave the
script. It reports and waits on top of the script's stack, and is then killed.
"""

from __future__ import annotations

import os
import sys
import threading
import traceback
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from functools import cache, partial
from multiprocessing.connection import Connection
from typing import TYPE_CHECKING, Final, NoReturn, TypeGuard

from setproctitle import setproctitle

from everstep.elastic.linux.shared_memory import name_semaphores
from everstep.elastic.protocol.messages import (
    CheckpointRefused,
    ConnectionLost,
    GuestsRefused,
    HandlesSigterm,
    Left,
    Quiesce,
    Relaunch,
    SaveRequested,
    ScriptRaised,
    SnapshotRequested,
)
from everstep.elastic.protocol.messages.requests import StoppedBy
from everstep.elastic.run_files.debug_log import debug_log
from everstep.elastic.run_files.output import say
from everstep.elastic.run_files.script_output import RESTARTS, STARTS, mark_of
from everstep.elastic.worker.link import AgentLink, Assigned, Received
from everstep.health.error_causes import ErrorCause
from everstep.health.heartbeat import Activity
from everstep.trainer.base import sigterm, unwinding, variables
from everstep.trainer.base.assignment import Assignments, Gpu, RankContext, WarmUp
from everstep.trainer.base.exit_signal import exit_signal
from everstep.trainer.features.exits import python_exit
from everstep.trainer.features.in_place.datasets import KeptData
from everstep.trainer.features.in_place.runs import ScriptRuns
from everstep.trainer.features.warm_up.record import Record
from everstep.trainer.features.warm_up.run import warm_up, warm_up_model
from everstep.trainer.hooks import cleanup, own_gpu, preloading
from everstep.trainer.hooks.imports import BRIDGE_LOOP, MEGATRON_LOOP, when_imported
from everstep.trainer.rank.inbox import Inbox
from everstep.trainer.rank.signals import outlive_managers_signals
from everstep.trainer.script import code_archive
from everstep.trainer.script.execs import on_exec

if TYPE_CHECKING:
    from everstep.trainer.features.hangs.watch import RankMonitor
    from everstep.trainer.rank.generation import Generation

PRELOAD_UNFIT: Final = 213
"""The exit code with which a rank asks its worker to start it again, with nothing preloaded."""
Hooked = Callable[[], object]
"""What a process does once Megatron's loop is imported and hooked."""


class Rank:
    """A process's GPU, heartbeats, link to the agent and patches of Megatron.

    None of them depends on a plan. `preloaded` has the script's imports that were made in advance.
    """

    def __init__(
        self, worker: Connection, gpu: Gpu, preloaded: Sequence[code_archive.Import]
    ) -> None:
        self._link = AgentLink(worker)
        self._gpu = gpu
        self._preloaded = preloaded
        self._assignments = Assignments(self._link)
        self._inbox = Inbox()
        self._runs = ScriptRuns()
        self._data = KeptData()
        self._watch: RankMonitor | None = None
        self._generation: Generation | None = None
        self._error: BaseException | None = None
        """What ended the script. Its frames hold tensors that other streams may still use."""
        self._is_listening = False
        self._has_hooks = False

    def set_variables(self, assignment: RankContext) -> bool:
        """Set torchrun's variables, or report that the ranks cannot meet and return False."""
        try:
            variables.set_variables(assignment, self._gpu.index)
        except variables.RendezvousLost as error:
            generation = assignment.plan.generation
            member = assignment.spec.member
            self._link.send(ConnectionLost(generation, member, str(error)))
            return False
        return True

    def run(self, assignment: RankContext) -> NoReturn:
        """Be the rank of a plan whose variables are set, and then that of any later plans."""
        _set_up_process()
        if assignment.config.megatron.may_stay:
            when_imported("torch", partial(self._pool_communicators, assignment))
        script = assignment.config.script.called
        if script and code_archive.is_guessed():
            on_exec(script, lambda _: self._check_exec(assignment))
        self._take_part(assignment)
        self._follow_plans(self._leave(assignment))

    def _check_exec(self, assignment: RankContext) -> None:
        """Stop before an `exec`, which the hooks survive only if the read has seen it."""
        step = assignment.plan.resume_step
        if self._watch is not None and (self._watch.step > step or self._watch.is_after_training):
            return
        why = "the script executes another program, and its read has failed; fix that failure"
        sender = assignment.plan.generation, assignment.spec.member
        if assignment.needs_hooks:
            why = f"the job needs its hooks to resume or to skip iterations, but {why}"
            self._link.send(ScriptRaised(*sender, step, why, "", ErrorCause.REFUSAL))
        else:
            self._link.send(ScriptRaised(*sender, step, why, "", relaunch=Relaunch(why)))
        self.wait_to_be_killed()

    def warm_up(self, order: WarmUp) -> NoReturn:
        """Warm up, and then be the rank of any plans that need one."""
        _set_up_process()
        megatron = order.config.megatron
        gpu = self._gpu.index
        if megatron.warm_up == "script":
            run_script = partial(self._run_alone, partial(self._run_script_alone, order))
            why_not = warm_up(order.config, gpu, run_script, order.stage)
        elif not self._preloaded or "torch" not in sys.modules:
            why_not = "the script's imports cannot be made in advance"
        elif megatron.warm_up == "imports":
            # CUDA must not start yet, because the script may still set its variables.
            self._listen()
            why_not = ""
        elif megatron.modules:
            why_not = "only the script can build a MIMO model; try megatron.warm_up=script"
        elif _loop_of(order) not in sys.modules:
            why_not = "Megatron cannot be imported before the script; try megatron.warm_up=script"
        else:
            run_model = partial(self._run_alone, partial(self._run_without_script, order))
            why_not = warm_up_model(order, gpu, run_model, self._data)
        self._runs.accept_patches()
        self._follow_plans(why_not)

    def wait_to_be_killed(self) -> NoReturn:
        """Keep the rank's connections open until its worker ends it."""
        while True:
            threading.Event().wait()

    def _follow_plans(self, why_not: str) -> NoReturn:
        from everstep.trainer.features.snapshots import pinned_buffers

        while not why_not:
            self._link.send(Left())
            self._gpu, assignment = self._assignments.next(as_spare=pinned_buffers.release)
            self._pool_communicators(assignment)
            if self.set_variables(assignment):
                self._take_part(assignment)
            why_not = self._leave(assignment)
        self._give_up(Left(why_not))

    def _give_up(self, left: Left) -> NoReturn:
        say(f"This process cannot be used again, because {left.why_not}.")
        self._link.send(left)
        self.wait_to_be_killed()

    def _take_part(self, assignment: RankContext) -> None:
        """Run the script as the rank of a plan, and report how it ended.

        Only GPU and memory errors, which also end the worker, are raised.
        """
        setproctitle(assignment.title)
        how = RESTARTS if assignment.megatron.holders else STARTS
        sigterm.handled.clear()
        sigterm.is_ending.clear()
        sigterm.follows_last_save.clear()
        exit_signal.reset()
        print(mark_of(assignment.rank, assignment.plan.generation, how))
        debug_log.debug("rank %d of generation %d", assignment.rank, assignment.plan.generation)
        ending = ExitStack()

        def join() -> None:
            try:
                ending.enter_context(self._join(assignment).running())
            except BaseException as error:
                unwinding.check(error)
                raise

        with (
            self._reporting(assignment),
            ending,
            unwinding.checked_by(partial(self._check_exit, assignment, ending)),
        ):
            self._run_with_hooks(assignment, join)

    def _check_exit(self, assignment: RankContext, ending: ExitStack, error: BaseException) -> None:
        """End the rank here if `error` is not the script's own, and would run its cleanup code."""
        from everstep.trainer.base import errors
        from everstep.trainer.features.in_place.communicators import keeper
        from everstep.trainer.rank import error_reports

        request = assignment.save_request
        is_halt = request is not None and request.outcome != "interrupted"
        if type(error) is errors.Stopped and sigterm.exits_in_order.is_set() and not is_halt:
            raise SystemExit(0) from None
        leaving = error
        if not isinstance(error, errors.OWN_EXITS):
            if self._watch is not None and self._watch.interruption.has_come:
                leaving = errors.Interrupted()
            elif error_reports.ends_worker(error):
                return
            elif errors.is_lost_peer(error):
                leaving = errors.PeerLost()
            elif error_reports.is_scripts(error, assignment):
                return
        if leaving is not error:
            leaving.__cause__ = error
        python_exit.drop_users_finalizers()
        if not (why := cleanup.on_stack(leaving)):
            if leaving is not error:
                raise leaving
            return
        with unwinding.checked_by(lambda _: None), self._reporting(assignment), ending:
            raise leaving
        self._await_end(assignment)
        # The ranks that stay may be waiting for this one's kernels and aborts.
        with suppress(Exception):
            keeper.settle()
        self._give_up(Left(why, is_by_choice=True))

    @contextmanager
    def _reporting(self, assignment: RankContext) -> Iterator[None]:
        """Report the exception that ends the `with` block, if any, and that the rank is idle."""
        activity = Activity.AWAITING_PLAN
        try:
            yield
        except BaseException as error:
            self._error = error
            debug_log.debug("the script has ended with %s", type(error).__name__)
            activity = self._report(error, assignment)
        sys.stdout.flush()
        if self._watch is not None:
            self._watch.show(activity)

    def _report(self, error: BaseException, assignment: RankContext) -> Activity:
        """Report the error that ended the script, and return what the rank waits for now."""
        from everstep.trainer.rank import error_reports

        # After an abort, the script may raise anything.
        if self._watch is not None and self._watch.interruption.has_come:
            return Activity.AWAITING_PLAN
        if error_reports.ends_worker(error):
            raise error
        step = self._watch.step if self._watch else assignment.plan.resume_step
        if report := error_reports.report_of(error, assignment, step):
            if isinstance(report, ConnectionLost) and report.cause is ErrorCause.NCCL:
                # The job's messages point to this log, and NCCL itself prints nothing by default.
                say(f"NCCL has failed: {report.detail}")
            if isinstance(report, ScriptRaised | CheckpointRefused | GuestsRefused):
                python_exit.log_traceback(error)
            if isinstance(report, ScriptRaised) and error_reports.is_scripts(error, assignment):
                python_exit.after_error(error, partial(self._link.send, report))
            else:
                self._link.send(report)
            return Activity.AWAITING_PLAN
        # If the full replicas hang now, the health monitor must see that all ranks wait.
        return Activity.AWAITING_STEP

    def _leave(self, assignment: RankContext) -> str:
        """Wait for the end of the plan, and return why the process cannot stay, or ""."""
        from everstep.trainer.base.errors import CannotStay, describe
        from everstep.trainer.features.in_place.communicators import keeper

        self._await_end(assignment)
        try:
            keeper.settle()
            self._spare_finalizers()
            self._error = None
            self._inbox.close()
            if self._generation is not None:
                with debug_log.timed("close the generation"):
                    self._generation.close()
                self._generation = None
            with debug_log.timed("undo the script"):
                self._runs.undo()
        except CannotStay as error:
            return str(error)
        except Exception as error:
            traceback.print_exc()
            return f"leaving the script raised {describe(error)}"
        return ""

    def _await_end(self, assignment: RankContext) -> None:
        self._inbox.wait_for(partial(_ends_plan, assignment=assignment))
        setproctitle(f"everstep {assignment.config.job} {assignment.spec.member} resting")
        # A script that raised while a pause was pending may still have collectives to abort.
        self._interrupt()

    def _spare_finalizers(self) -> None:
        """Return only if the script's objects can be freed without running the user's code."""
        python_exit.drop_users_finalizers()
        if why := self._runs.cleanup_in_objects():
            self._give_up(Left(why, is_by_choice=True))

    def _run_alone(self, run: Callable[[Hooked], None], hooked: Hooked) -> None:
        """Call `run` until its first iteration is over, and undo it."""
        try:
            run(hooked)
        except BaseException as error:
            from everstep.trainer.base.errors import Interrupted

            if not isinstance(error, Interrupted):
                raise
            self._error = error
        import torch

        torch.cuda.synchronize()
        self._spare_finalizers()
        self._error = None
        if torch.distributed.is_initialized():
            torch.distributed.destroy_process_group()
        self._runs.undo()

    def _pool_communicators(self, assignment: RankContext) -> None:
        from everstep.trainer.features.in_place.communicators import keeper

        def stop(quiesce: Quiesce) -> None:
            self._interrupt()
            if quiesce.abort_all and self._watch is not None:
                self._watch.report_draining()
            keeper.stop(quiesce)

        def give_up(why: str) -> NoReturn:
            self._give_up(Left(why, is_by_choice=True))

        with self._first_setup():
            keeper.begin(assignment, _own_gpu, give_up)
        self._on_interruption(assignment, stop)

    def _run_with_hooks(self, order: RankContext | WarmUp, join: Hooked) -> None:
        """Run the script, and call `join` as soon as Megatron's loop is imported and hooked."""
        megatron = order.config.megatron
        loop = _loop_of(order)
        preloaded = self._preloaded
        self._preloaded = ()
        # The hooks import more of a preloaded Megatron, before the script can point to it.
        conditions = partial(preloading.conditions_of, preloaded[-1]) if preloaded else nullcontext
        with conditions():
            when_imported(loop, partial(self._install, order))
        preloading.set_cuda_variables(preloaded)
        if megatron.may_stay and (script := order.config.script.called):
            self._runs.begin(script.module)
        with conditions():
            when_imported(loop, join)
        with preloading.checking_imports(preloaded, _start_again):
            _run_script(order)
        if not self._has_hooks:
            raise RuntimeError(f"The script ended without importing {loop}.")

    def _run_script_alone(self, order: WarmUp, join: Hooked) -> None:
        def check_exit(error: BaseException) -> None:
            if why := cleanup.on_stack(error):
                self._give_up(Left(why))

        with unwinding.checked_by(check_exit):
            self._run_with_hooks(order, join)

    def _run_without_script(self, order: WarmUp, train: Hooked) -> None:
        """Call `train` under the conditions in which the script has imported Megatron."""
        script = order.config.script.called
        assert script is not None
        conditions = partial(preloading.conditions_of, self._preloaded[-1])
        with conditions():
            self._install(order)
        preloading.set_cuda_variables(self._preloaded)
        self._runs.begin(script.module)
        with conditions():
            train()

    def _install(self, order: RankContext | WarmUp) -> None:
        """Create whatever the process needs only once, and does not have yet."""
        from everstep.trainer.features.exits.feature import Exits
        from everstep.trainer.features.hangs.watch import RankMonitor
        from everstep.trainer.hooks import hooks
        from everstep.trainer.rank.generation import install_hooks

        if self._watch is None:
            with self._first_setup():
                if isinstance(order, RankContext):
                    self._watch = RankMonitor(self._gpu, order, self._link, _own_gpu)
                if not self._has_hooks:
                    megatron = order.config.megatron
                    banned = (
                        order.megatron.banned_features if isinstance(order, RankContext) else ()
                    )
                    install_hooks(
                        is_bridge=megatron.bridge, is_mimo=bool(megatron.modules), banned=banned
                    )
                    self._listen()
                self._has_hooks = True
        elif isinstance(order, RankContext):
            self._watch.follow(self._gpu, order)
        hooks.attach(Exits(partial(self._look_for_handler, order), self._set_after_training))
        if order.config.megatron.may_stay:
            hooks.attach(self._data)
            full = order.config.parallel.tensor
            self._runs.use_degree(order.degree if isinstance(order, RankContext) else full)
            if isinstance(order, RankContext):
                self._prepare_warm_ups(order)

    def _prepare_warm_ups(self, assignment: RankContext) -> None:
        from everstep.trainer.features.warm_up.recipe import Recorder
        from everstep.trainer.hooks import hooks

        if assignment.rank == 0 and assignment.config.megatron.warm_up == "model":
            # On fewer replicas, everstep may have changed the flags, as to recompute more.
            keep = partial(Record.of(assignment).write_soon, replaces=assignment.has_all_replicas)
            hooks.attach(Recorder(keep, self._runs, self._data))

    def _look_for_handler(self, order: RankContext | WarmUp) -> None:
        """Ask for time to handle SIGTERM, in the ranks that torchrun would have too."""
        if isinstance(order, WarmUp) or order.guest or order.megatron.saves_first:
            return
        if sigterm.follow_new_handler():
            self._link.send(HandlesSigterm())

    def _set_after_training(self, is_after: bool) -> None:
        if self._watch is not None:
            self._watch.set_after_training(is_after)

    def _first_setup(self) -> AbstractContextManager[None]:
        """Keep a block's changes if the script may be running, as it is when it imports Megatron.

        A warm spare sets up between two runs, and the other ranks would wait for the comparison.
        """
        return nullcontext() if self._has_hooks else self._runs.lasting()

    def _listen(self) -> None:
        """Start to read the agent's messages, which have waited in the socket until now."""
        if self._is_listening:
            return
        self._is_listening = True
        assign = self._link.on_assigned

        def begin_plan(assigned: Assigned) -> None:
            self._inbox = Inbox()
            assign(assigned)

        self._link.on_assigned = begin_plan
        self._link.start(lambda message: self._inbox.put(message))

    def _join(self, assignment: RankContext) -> Generation:
        from everstep.trainer.rank.generation import prepare

        assert self._watch is not None
        interruption = self._watch.interruption
        # The plan may have ended before the watch began to follow it.
        self._on_interruption(assignment, lambda _: interruption.set())
        self._inbox.deliver_to(self._watch.receive)
        self._inbox.deliver_to(_forward_signals)
        interruption.check()
        self._generation = prepare(assignment, self._link, self._watch)
        self._generation.activate()
        self._inbox.deliver_to(self._generation.receive)
        return self._generation

    def _interrupt(self) -> None:
        """Stop trusting the plan's results. This must precede any abort, which can spoil them."""
        if self._watch is not None:
            self._watch.interruption.set()

    def _on_interruption(self, assignment: RankContext, act: Callable[[Quiesce], None]) -> None:
        def receive(message: Received) -> None:
            if _ends_plan(message, assignment) and message.urgent:
                act(message)

        self._inbox.deliver_to(receive)


def _loop_of(order: RankContext | WarmUp) -> str:
    return BRIDGE_LOOP if order.config.megatron.bridge else MEGATRON_LOOP


def _ends_plan(message: Received, assignment: RankContext) -> TypeGuard[Quiesce]:
    """Return whether a message ends the plan, and lets its ranks keep their processes."""
    return (
        isinstance(message, Quiesce)
        and message.in_place
        and message.generation > assignment.plan.generation
    )


def _forward_signals(message: Received) -> None:
    if isinstance(message, SaveRequested) and message.stopped_by is StoppedBy.SIGINT:
        sigterm.exits_in_order.set()
    if isinstance(message, SnapshotRequested) and message.is_urgent:
        sigterm.deliver_soon()
    if isinstance(message, Quiesce) and message.after_sigterm:
        sigterm.forwarded.set()
        sigterm.deliver()


def _set_up_process() -> None:
    python_exit.follow()
    name_semaphores()
    # The job's output follows the log, and a rank may be killed at any time.
    sys.stdout.reconfigure(line_buffering=True)  # type: ignore[union-attr]
    outlive_managers_signals()
    when_imported("torch", _run_barriers_on_own_gpu)


def _run_barriers_on_own_gpu() -> None:
    from everstep.trainer.features.in_place.communicators.c10d import run_barriers_on

    run_barriers_on(_own_gpu)


_own_gpu: Final = cache(own_gpu.local_rank)
"""The index of the rank's GPU once CUDA has started, when the variables no longer matter."""


def _start_again(why: str) -> NoReturn:
    say(f"Recoveries must wait for Megatron's import, because {why}.")
    os._exit(PRELOAD_UNFIT)


def _run_script(order: RankContext | WarmUp) -> None:
    script = order.config.script.called
    assert script is not None
    try:
        code_archive.run_command(script)
    except SystemExit as exit:
        from everstep.trainer.base.errors import Stopped

        if exit.code or isinstance(exit, Stopped):
            raise
