"""Runs one node of a Slurm or torchrun allocation, from its checks to its exit code.

The nodes meet (`meeting`) and launch the job, and do both again whenever it loses its
etcd or asks for it. Only node 0 prints the job's output. The other nodes write to their logs.
"""

from __future__ import annotations

import dataclasses
import math
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from everstep.elastic.allocation.allocation import Allocation
from everstep.elastic.allocation.host_shell import host_shell
from everstep.elastic.allocation.node_membership import (
    NODES_LOST,
    End,
    NodeMembership,
)
from everstep.elastic.allocation.node_numbers import NodeNumbers
from everstep.elastic.allocation.node_rendezvous import StartFolder, current_start
from everstep.elastic.allocation.removals import ANSWER_SECONDS
from everstep.elastic.allocation.requeues import Requeue
from everstep.elastic.allocation.slurm import end_if_script_is_lost, forget_pty_port, is_abandoned
from everstep.elastic.allocation.slurm_job import AllocationOutcome, SlurmJob
from everstep.elastic.checkpoint.retries import retried
from everstep.elastic.controller.restarts_job import WITHOUT_CHECKPOINT
from everstep.elastic.launch.signals import interrupt_on_signals, outlive_terminal, stop_signals
from everstep.elastic.launch.start_watch import StartWatch
from everstep.elastic.leader.notifier import tell_of_failure
from everstep.elastic.linux.file_systems import outage_in
from everstep.elastic.linux.spool import flush_logs, open_spool
from everstep.elastic.linux.threads import Threads
from everstep.elastic.planning.explain import few
from everstep.elastic.run_files.not_started import note_not_started
from everstep.elastic.run_files.output import STDERR, STDOUT, last_line, say
from everstep.elastic.run_files.own_errors import ErrorLog
from everstep.elastic.run_files.run_dir import JOURNAL
from everstep.elastic.store.job_clock import HostClocks
from everstep.trainer.launch.allocation.end_file import end_of_outage, tell_batch_script
from everstep.trainer.launch.allocation.meeting import (
    Meeting,
    NoHardLinks,
    ReadJob,
    Rendezvous,
    check_hard_links,
)
from everstep.trainer.launch.allocation.node_work import NodeLeft, serve, size_of, work_of
from everstep.trainer.launch.exit_codes import ExitCode
from everstep.trainer.launch.preflight import NO_HARD_LINKS, overlay_warning
from everstep.trainer.launch.reading.early_settings import retry_seconds, trust_store
from everstep.trainer.launch.resuming.stored_run import may_have_saved_after
from everstep.trainer.script.plain_load import why_no_restart

FINAL = (ExitCode.COMPLETED, ExitCode.FAILED_ON_RESULT_VALIDATION)
"""The exit codes after which a job is never requeued."""
MAIN_JOB_SECONDS = 15.0
"""The time between two questions of a single node to Slurm, whether its main job still runs."""


class _Signaled(BaseException):
    """Raised in a node that is told to stop between two launches."""


def run_node(
    allocation: Allocation,
    read_job: ReadJob,
    run_dir: Path,
    read_given: Callable[[], Mapping[str, Any]] = dict,
) -> int:
    """Run this node until the job ends or the node leaves it, and return the exit code.

    `read_given` returns the user's settings, as far as they are known without reading the job.
    """
    outlive_terminal()
    interrupt_on_signals()
    forget_pty_port(os.environ)
    host_shell()  # From now on, it outlives the job's signals.
    run_dir = run_dir.absolute()
    with (
        os.fdopen(os.dup(STDERR), "wb") as output,
        os.fdopen(os.dup(STDOUT), "wb") as stdout,
        ExitStack() as held,
    ):
        node = _Participant(allocation, run_dir, stdout.fileno(), output.fileno())
        try:
            if (end := node.take_place(read_given, held)) is not None:
                print(last_line(end.says, end.exit_code), file=sys.stderr)
                return end.exit_code
            end, tells = node.participate(read_job)
        except OSError as error:
            return node.leave_for(error)
        return node.report(end, tells=tells)


def _exit_as_replaced(allocation: Allocation) -> None:
    """Exit as if killed, since a drain or a save would act in the name of the successor."""
    with suppress(OSError):
        say(f"{allocation.node_name} was silent, and has been replaced as node{allocation.node}.")
    flush_logs(0.3)
    os._exit(ExitCode.UNDRAINED)


def _exit_with_main_job(slurm: SlurmJob, is_standing_in: threading.Event) -> None:
    """Give back a single node, also if its main job was killed without a last word."""
    while (queue := slurm.singles.queue()) is None or not queue.is_over:
        time.sleep(MAIN_JOB_SECONDS)
    if is_standing_in.is_set():
        # This node has requeued the job, and has yet to change its nodes and start time.
        return
    with suppress(OSError):
        say("The allocation that has asked for this node is over.")
    flush_logs(0.3)
    os._exit(ExitCode.UNDRAINED)


def _unusable(allocation: Allocation, run_dir: Path, error: OSError) -> End:
    if isinstance(error, NoHardLinks):
        return End(ExitCode.REFUSED, f"refused: {NO_HARD_LINKS.format(run_dir)}", is_final=True)
    if allocation.is_array_task and not isinstance(error, PermissionError):
        # A refusal would cancel the queued tasks, perhaps for one node's bad mount.
        return End(NODES_LOST, f"failed: {allocation.node_name} cannot use {run_dir} ({error}).")
    says = (
        f"refused: {allocation.node_name} cannot use --run-dir {run_dir} ({error}). Choose a "
        "directory that all nodes can write to."
    )
    return End(ExitCode.REFUSED, says, is_final=True)


class _Participant:
    """This node's part in all launches of its allocation.

    `stdout` and `stderr` are the descriptors of the job's main output, even if this node's own is
    redirected to a log file.
    """

    def __init__(self, allocation: Allocation, run_dir: Path, stdout: int, stderr: int) -> None:
        self._allocation = allocation
        self._run_dir = run_dir
        self._stdout = stdout
        self._slurm = SlurmJob(os.environ, run_dir, HostClocks("")) if allocation.is_slurm else None
        self._stderr = stderr
        self._watch = StartWatch(
            [run_dir],
            retry_seconds({}),
            allocation.node_name,
            stderr,
            self._give_up,
            lambda: self._slurm.limit.left if self._slurm else math.inf,
        )
        self._was_signaled = threading.Event()
        self._is_standing_in = threading.Event()
        self._meetings: list[Meeting] = []
        self._began_at = HostClocks("").wall()
        self._has_trained = False
        self._has_journal = False
        """Whether a controller of this allocation has written to the journal."""
        self._fruitless = 0
        """The latest launches in a row that have trained nothing."""

    def take_place(
        self, read_given: Callable[[], Mapping[str, Any]], held: ExitStack
    ) -> End | None:
        """Get a number and a log, or the end of a job that needed no spare. Raises OSError."""
        allocation = self._allocation
        watch = self._watch
        if allocation.is_single:
            arguments = self._slurm, self._is_standing_in
            threading.Thread(target=_exit_with_main_job, args=arguments, daemon=True).start()
        with watch.watching():
            with suppress(OSError):
                watch.seconds = retry_seconds(read_given())
            trust_store(watch.read(read_given))
            # srun merges the output of all nodes.
            is_heard = allocation.is_single or not (allocation.is_slurm and allocation.node)
            if allocation.nodes > 1 and is_heard and (warning := overlay_warning(self._run_dir)):
                watch.say(warning)
            if not allocation.is_numbered:
                watch.outlast(partial(check_hard_links, self._run_dir))
                numbers = NodeNumbers(allocation, self._run_dir)
                found = watch.outlast(partial(numbers.wait, say))
                if isinstance(found, End):
                    return found
                allocation = dataclasses.replace(allocation, node=found.node, is_numbered=True)
                self._allocation = allocation
                # A spare may have waited for days.
                watch.outage = ""
                held.enter_context(numbers.holding(found, partial(_exit_as_replaced, allocation)))
            if allocation.node:
                own = self._run_dir / "logs" / f"agent{allocation.node}.log"
                if is_heard:
                    say(f"Node {allocation.node} logs to {own}. Node 0 prints the job's events.")
                log = open_spool(own)
                os.dup2(log, STDOUT)
                os.dup2(log, STDERR)
                os.close(log)
        return None

    def report(self, end: End, *, tells: bool) -> int:
        """Tell the user and Slurm how the job has ended, and return the exit code."""
        allocation = self._allocation
        self._ignore_signals()
        ends_job = not isinstance(end, NodeLeft) and (
            self._stands_in() if allocation.is_single else tells
        )
        tells |= ends_job
        # The leader's node may have been submitting a job when another node decided on the end.
        has_controller = self._slurm is not None and self._slurm.single_nodes is not None
        if self._slurm and (ends_job or (has_controller and self._is_over())):
            self._slurm.close_singles()
        end, requeue = self._with_requeue(end) if ends_job else (end, Requeue())
        if ends_job and not end.again:
            self._tell_of_failure(end)
        flush_logs()  # The outcome is the last line, even if stdout is another pipe.
        # Only srun merges the outputs. Elsewhere, users look for the outcome in node 0's.
        if tells or allocation.node or not allocation.is_slurm:
            with suppress(OSError):  # srun may be gone.
                line = f"{last_line(end.says, end.exit_code)}\n".encode(errors="replace")
                os.write(self._stderr if tells else STDERR, line)
        flush_logs()  # A requeue ends the output.
        code = tell_batch_script(end, requeue, self._slurm) if ends_job else end.exit_code
        if ends_job and allocation.is_slurm and (allocation.node or allocation.is_single):
            end_if_script_is_lost(os.environ, again=end.again, changes=requeue.changes)
        return code

    def _tell_of_failure(self, end: End) -> None:
        """Run notify.command for a job that may have ended without a leader."""
        jobs = [meeting.job for meeting in self._meetings if meeting.job is not None]
        if jobs and end.exit_code in (ExitCode.FAILED, ExitCode.REFUSED, NODES_LOST):
            reason = end.says.removeprefix("failed: ")
            tell_of_failure(jobs[-1].run.notify, reason, self._began_at)

    def _stands_in(self) -> bool:
        """Return whether this single node must end the main job, since nothing in that one can.

        Otherwise it leaves that to the job's own nodes, as the batch script waits only for them.
        """
        if not (any(meeting.job for meeting in self._meetings) and is_abandoned(os.environ)):
            return False
        folder = self._meetings[-1].folder
        with suppress(OSError):
            # Other single nodes may still be training.
            if not folder.lives() and folder.claim_report():
                self._is_standing_in.set()
        return self._is_standing_in.is_set()

    def _is_over(self) -> bool:
        return self._meetings[-1].folder.read(End) is not None

    def leave_for(self, error: OSError) -> int:
        """Report an error of the storage, and return the exit code."""
        allocation = self._allocation
        if outage_in(error):
            self._ignore_signals()
            return self._give_up(f"The storage of {allocation.node_name} still fails ({error}).")
        end = _unusable(allocation, self._run_dir, error)
        return self.report(end, tells=not (allocation.is_slurm and allocation.node))

    def _ignore_signals(self) -> None:
        for number in stop_signals() if self._slurm else ():
            # A late signal must not cost the requeue.
            signal.signal(number, signal.SIG_IGN)

    def _give_up(self, why: str) -> int:
        # The job may be training without this node. But the first one runs the batch script, which
        # could never requeue the job without the storage.
        slurm = None if self._allocation.node or self._allocation.is_single else self._slurm
        end = end_of_outage(why, slurm)
        self._watch.say_last(end.says, end.exit_code)
        flush_logs()
        return tell_batch_script(end, Requeue(), slurm) if slurm else end.exit_code

    def participate(self, read_job: ReadJob) -> tuple[End, bool]:
        """Return the job's outcome, and whether this node must report it. Raises OSError."""
        allocation = self._allocation
        say(
            f"Starting {allocation.name}: {allocation.nodes} nodes check the job, and rendezvous "
            f"in {self._run_dir}."
        )
        if self._slurm is not None and not (allocation.node or allocation.is_single):
            for warning in self._slurm.warnings():
                say(f"WARNING: {warning}")
        rendezvous = Rendezvous(allocation, read_job, self._run_dir, self._slurm, self._watch)
        with self._watch.watching():
            folder = self._watch.read(self._main_launch) if allocation.is_single else None
            if allocation.is_single and folder is None:
                says = f"{allocation.name} does not run in {self._run_dir}, so this node leaves."
                return NodeLeft(ExitCode.UNDRAINED, says), True
            meeting = rendezvous.meet(folder)
        while True:
            if meeting.is_late and (left := self._leave_if_removed()):
                return left, True
            self._meetings.append(meeting)
            is_newcomer = meeting.is_late and meeting.folder.read(End) is not None
            # The nodes that an allocation has lacked from its start always join late.
            is_newcomer |= allocation.node >= allocation.nodes
            end, tells = self._launch(meeting)
            if not end.meets_again:
                return end, tells
            assert meeting.job is not None
            if not end.relaunch and why_no_restart(meeting.job.config):
                return end, tells
            meet = partial(
                rendezvous.meet_again, meeting, end, self._fruitless, is_newcomer=is_newcomer
            )
            seconds = meeting.job.config.checkpoint.timeout_seconds
            try:
                with self._raising_on_signals():
                    if end.exit_code == NODES_LOST and (left := self._leave_if_removed()):
                        return left, True
                    new_etcd = f"{end.cause} The nodes meet again to start a new etcd."
                    say(end.says if end.relaunch else new_etcd)
                    meeting = retried(meet, "Meeting the other nodes", seconds, lambda _: True)
            except (_Signaled, OSError):
                return end, not allocation.is_single and meeting.folder.claim_report()

    def _main_launch(self) -> StartFolder | None:
        """Return the launch that a single node joins, since it must never begin one of its own."""
        folder = current_start(self._run_dir, self._allocation)
        membership = folder.read_or_raise(NodeMembership)
        return folder if membership and membership.allocation == self._allocation.name else None

    def _leave_if_removed(self) -> NodeLeft | None:
        with suppress(TimeoutError):
            why = self._slurm and Threads().submit(self._slurm.why_removed).result(ANSWER_SECONDS)
            if why:
                return NodeLeft(ExitCode.UNDRAINED, why)
        return None

    @contextmanager
    def _raising_on_signals(self) -> Iterator[None]:
        def stop(_number: int, _frame: object) -> None:
            if not self._was_signaled.is_set():
                self._was_signaled.set()
                raise _Signaled

        before = {number: signal.signal(number, stop) for number in stop_signals()}
        if self._was_signaled.is_set():
            raise _Signaled
        yield
        # After a signal, the handler stays, so that a second one does not cut the report short.
        for number, handler in before.items():
            signal.signal(number, handler)
        interrupt_on_signals()

    def _launch(self, meeting: Meeting) -> tuple[End, bool]:
        """Run this node in the launch that `meeting` has decided on, if there is to be one."""
        allocation = self._allocation
        membership = meeting.membership
        if membership.allocation != allocation.name:
            says = (
                f"refused: {self._run_dir} is in use by {membership.allocation}. End that job, "
                "wait for it (sbatch --dependency=singleton), or choose another --run-dir."
            )
            if not allocation.is_slurm:
                says += " To join it, give its --rdzv-id or --master-addr, even of a lost host."
            return End(ExitCode.REFUSED, says, is_final=True), not allocation.node
        if membership.end is not None:
            is_failure = membership.end.exit_code in (ExitCode.REFUSED, NODES_LOST)
            if meeting.tells and is_failure:
                note_not_started(self._run_dir, membership.end.says)
            is_stray = allocation.is_array_task and 2 * len(membership.nodes) <= allocation.nodes
            if is_failure and is_stray and size_of(self._run_dir / JOURNAL):
                # A few unfit nodes cannot refuse a run for the tasks that are still queued.
                return End(NODES_LOST, membership.end.says), meeting.tells
            return membership.end, meeting.tells
        present = membership.nodes
        if absent := [f"node{n}" for n in range(allocation.nodes) if n not in present]:
            say(f"WARNING: The job starts without {', '.join(few(absent))}.")
        if meeting.job is None:
            says = f"{meeting.info.name} does not join the job: {meeting.info.problem}"
            return NodeLeft(ExitCode.UNDRAINED, says), True
        if (end := meeting.folder.read(End)) is not None:
            return end, False
        work = self._watch.outlast(
            partial(work_of, meeting, allocation, self._slurm, self._was_signaled)
        )
        self._watch.outage = ""
        journal_bytes = size_of(self._run_dir / JOURNAL)
        end, tells = serve(work, meeting.job, self._stdout, self._watch)
        self._has_journal |= size_of(self._run_dir / JOURNAL) != journal_bytes
        self._has_trained |= work.has_trained()
        self._fruitless = 0 if work.has_trained() or end.relaunch else self._fruitless + 1
        return end, tells

    def _with_requeue(self, end: End) -> tuple[End, Requeue]:
        """Decide whether Slurm is to requeue the job, and how."""
        jobs = [meeting.job for meeting in self._meetings if meeting.job is not None]
        if self._slurm is None or not jobs or end.is_final or end.exit_code in FINAL:
            return end, Requeue()
        config, run, _ = jobs[-1]
        code = end.exit_code
        before = max(info.saved for info in self._meetings[0].membership.node_infos)
        # A launch without hooks does not know what the one before it has saved.
        configs = {bool(job.config.megatron.why_no_hooks): job.config for job in jobs}.values()
        has_saved = any(may_have_saved_after(before, it, run.run_dir, code) for it in configs)
        # A command that has exited by itself without a checkpoint would do so again and again.
        has_saved &= WITHOUT_CHECKPOINT not in end.says
        could_not_save = code == ExitCode.INTERRUPTED and self._has_trained and bool(run.save)
        outcome = AllocationOutcome(
            has_saved=has_saved or (code == NODES_LOST and self._has_trained),
            was_unlucky=code == NODES_LOST or could_not_save,
            has_journal=self._has_journal,
        )
        requeue = Requeue(is_early=True) if has_saved else None
        with ErrorLog(run.logs).contained("Choosing the nodes for the requeue"):
            requeue = self._slurm.requeue(run, config.slurm, outcome)
        says = end.says
        if requeue and requeue.node_changes:
            says += f" The job asks Slurm for {' '.join(requeue.node_changes)}."
        elif requeue is None and code != ExitCode.REFUSED:
            says += " The job saved no new step, so it is not requeued."
        end = replace(end, says=says, again=requeue is not None)
        if self._meetings[-1].membership.end is None:
            self._meetings[-1].folder.amend(end)
        return end, requeue or Requeue()
