"""A worker: the process that starts, keeps and kills the ranks on one GPU.

The worker carries out the decisions of `elastic.worker.restarts`. It never initializes CUDA, and
has a thread only while it reads a dead rank's files, so it can fork. It keeps a *standby* process
ready, which becomes the next rank unless the last one has stayed. Other children serve the plan
(`plan_helpers`), check an update of the job's command, and test the network.

While a rank runs, the worker relays all messages between the rank and the agent. That includes
heartbeats, so a hung rank makes its worker look hung. If a rank dies, its worker fails with the
same code or signal, though its process and standby may live on (`succession`). Neither holds for a
process that leaves the script, rests or warms up, nor for one that a network error crashes.
"""

from __future__ import annotations

import os
import pickle
import select
import signal
import time
from concurrent.futures import wait
from contextlib import suppress
from dataclasses import replace
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Final

import msgspec
import psutil
from setproctitle import setproctitle

from everstep.elastic.agent.processes import WorkerSpec
from everstep.elastic.config.operating import adopt
from everstep.elastic.faults.injection import injected
from everstep.elastic.faults.schema import Fault, without_fired
from everstep.elastic.linux.spool import own_output_size
from everstep.elastic.linux.stacks import dump_stacks
from everstep.elastic.linux.system_calls import adopt_orphans
from everstep.elastic.linux.threads import Threads
from everstep.elastic.linux.tripwire import trip
from everstep.elastic.protocol.bans import STANDBY_CONTEXTS
from everstep.elastic.protocol.messages import (
    Adopt,
    AgentMessage,
    CommandWatched,
    ConnectionLost,
    FaultFired,
    FaultFiredNotice,
    HealRequested,
    Left,
    NewFault,
    PeakAhead,
    PeakSettled,
    PhaseDone,
    Quiesce,
    RankMessage,
    Ready,
    RecoveryPhase,
    SaveRequested,
    ScriptRaised,
    StepDone,
    Stop,
    StorageHolds,
    WarmSpares,
    WorkerHeartbeat,
    WorkerMessage,
)
from everstep.elastic.protocol.pair_tests import RunPairTest
from everstep.elastic.protocol.plan_delta import PlanChange
from everstep.elastic.protocol.plan_history import PlanHistory
from everstep.elastic.protocol.topology import INCARNATIONS_PER_LIFE
from everstep.elastic.protocol.updates import CheckUpdate, SettingsChanged
from everstep.elastic.run_files.debug_log import debug_log
from everstep.elastic.worker import restarts
from everstep.elastic.worker.link import Assigned
from everstep.health.classify import CRASH_SIGNALS, describe_exit
from everstep.health.command_watch import CommandWatch
from everstep.health.heartbeat import Activity, ActivityLog
from everstep.health.probes.process import read_error
from everstep.trainer.base.assignment import Gpu, RankContext, WarmUp
from everstep.trainer.base.children import WAIT_SECONDS, Child, end_orphans, exit_like_child
from everstep.trainer.burn_in.admission import in_training
from everstep.trainer.config.run import RunConfig
from everstep.trainer.config.updated import operated, updated
from everstep.trainer.features.warm_up import payoff
from everstep.trainer.rank.rank import PRELOAD_UNFIT
from everstep.trainer.script import code_archive
from everstep.trainer.worker import early_test
from everstep.trainer.worker.command import GRACE_SECONDS, run_command
from everstep.trainer.worker.command_exits import (
    fatal_network_error,
    output_since,
    status_behind_shell,
)
from everstep.trainer.worker.command_probe import stopped_processes
from everstep.trainer.worker.context_policy import ContextPolicy
from everstep.trainer.worker.gpu_check import CheckedGpu, check_gpu
from everstep.trainer.worker.kernel_keeper import KernelKeeper
from everstep.trainer.worker.pair_tester import PairTester
from everstep.trainer.worker.plan_helpers import PlanHelpers
from everstep.trainer.worker.stand_in import StandIn
from everstep.trainer.worker.standby import Standby
from everstep.trainer.worker.standby_keeper import StandbyKeeper
from everstep.trainer.worker.succession import Legacy, outlive
from everstep.trainer.worker.update_checker import UpdateChecker

STANDBY_DELAY_SECONDS: Final = 3.0
"""The time for which a failed worker's successor imports nothing, unless a plan needs it. If a
spare has taken its rank, the imports would only compete with that recovery."""


class Supervisor:
    """A worker process, which starts, keeps and kills the ranks on one GPU.

    `agent` is its connection to the node's agent. `legacy` is from the last worker in this process.
    """

    def __init__(
        self, agent: Connection, spec: WorkerSpec, config: RunConfig, legacy: Legacy | None = None
    ) -> None:
        self._agent = agent
        self._spec = spec
        self._config = config
        grace_seconds = min(GRACE_SECONDS, spec.health.quiesce_timeout_seconds / 2)
        self._has_hooks = self._may_preload = not config.megatron.why_no_hooks
        self._legacy = legacy
        contexts = legacy.contexts if legacy else ContextPolicy(spec.member.device)
        self._standby = StandbyKeeper(contexts, self._fork_standby, self._discard)
        self._failure: int | None = None
        """The exit status of the rank whose death has ended this worker."""
        self._restarts = restarts.Restarts(
            spec.member,
            spec.health,
            may_stay=config.megatron.may_stay,
            grace_seconds=0.0 if self._has_hooks else grace_seconds,
            warm_up_seconds=payoff.seconds_at_start(config, spec.error_file.parent),
        )
        self._assignment: RankContext
        self._pause: bytes | None = None
        """The order to stop that the present rank was sent, if any."""
        self._operating: SettingsChanged | None = None
        self._plans = PlanHistory()
        self._faults = list(in_training(spec.faults))
        self._lasting_faults: tuple[Fault, ...] = ()
        self._save_request: SaveRequested | None = None
        self._rank: Child | None = None
        self._helpers = PlanHelpers(lambda: self._connections, self._discard)
        self._checker: UpdateChecker | None = None
        self._tester: PairTester | None = None
        self._kernels = KernelKeeper(spec.error_file.parent, lambda: self._connections)
        self._dying: list[Child] = []
        """The killed children, which the driver may hold for longer than heartbeats can wait."""
        self._watch: CommandWatch | None = None
        self._is_silent_too_long = False
        self._is_rank_beating = False
        self._stand_in = StandIn(
            spec.health.heartbeat_seconds, spec.health.heartbeat_timeout_seconds
        )
        self._log = ActivityLog(*spec.member, time.monotonic())
        self._gpu = self._output_begins = self._step = 0
        self._from_agent = msgspec.msgpack.Decoder(AgentMessage)
        self._from_rank = msgspec.msgpack.Decoder(list[RankMessage | PeakSettled | PeakAhead])

    def run(self) -> Supervisor | None:
        """Work until the job is over or the agent is gone, or return the worker that follows."""
        spec = self._spec
        adopt_orphans()
        debug_log.join(spec.debug_log, f"{spec.member} worker")
        is_first = spec.member.incarnation % INCARNATIONS_PER_LIFE == 1
        early = early_test.take(spec.member.device if is_first else None)
        if early is not None and not self._config.script.numa_binding:
            # The imports that the fork server could not make need not wait for the test.
            _set_gpu_variables(early.gpu)
            self._standby.ensure()
        tested = None
        if (legacy := self._legacy) is not None:
            tested = legacy.introduce(spec, self._config)
            self._standby.inherit(legacy.standby, has_tested_gpu=tested is not None)
        gpu = tested or check_gpu(spec, self._config, self._connections, early)
        self._dying += gpu.dying
        self._gpu = gpu.index_on_host
        if early is not None and early.gpu != self._gpu:
            self._standby.end()
        if self._config.script.numa_binding:
            os.sched_setaffinity(0, gpu.cpus)
        _set_gpu_variables(self._gpu)
        setproctitle(f"everstep {self._config.job} {spec.member} worker")
        is_recovering = spec.member.incarnation > 1 and self._config.megatron.may_stay
        standby_at = time.monotonic()
        if is_recovering:
            standby_at += STANDBY_DELAY_SECONDS
        self._send(Ready(spec.member, gpu.uuid, gpu.burn_in.defect, gpu.fabric, gpu.burn_in.kind))
        if spec.member.device.index == 0 and self._legacy is None and self._has_hooks:
            self._kernels.unpack()
        beat_at = 0.0
        while self._serve(timeout=max(0.0, beat_at - time.monotonic())):
            if (now := time.monotonic()) >= beat_at:
                beat_at = now + spec.health.heartbeat_seconds
                self._decide(restarts.Tick())
                self._free_blocked_rank(now)
                self._check_store()
                self._standby.check()
                self._reap_dying()
                self._kernels.reap()
                self._watch_command(now)
                if now >= standby_at and self._rank is None:
                    self._standby.ensure()
                if self._rank is None or not (self._is_running and self._is_rank_beating):
                    self._send(WorkerHeartbeat(self._log.heartbeat(now)))
                else:
                    cpu_seconds = self._cpu_seconds(self._rank)
                    if (heartbeat := self._stand_in.heartbeat(now, cpu_seconds)) is not None:
                        self._send(WorkerHeartbeat(heartbeat))
        return None if self._failure is None else self._hand_over(self._failure, gpu)

    def _hand_over(self, status: int, gpu: CheckedGpu) -> Supervisor:
        """Fail as the rank has, but keep this process for the sake of a standby with imports."""
        standby = self._standby.child
        has_imports = self._may_preload and not self._config.script.wrapper
        if standby is None or standby.has_ended or not has_imports:
            exit_like_child(status)
        others = [child for child in self._children if child is not standby]
        spec = outlive(self._agent, status, standby, others)
        legacy = Legacy(standby, gpu, self._standby.policy)
        return Supervisor(self._agent, spec, self._config, legacy)

    @property
    def _is_running(self) -> bool:
        return self._restarts.stage is restarts.Stage.RUNNING

    def _serve(self, timeout: float) -> bool:
        """Handle the next event, and return whether the worker continues."""
        rank = self._rank
        ready = select.poll()
        ready.register(self._agent, select.POLLIN)
        if rank is not None:
            ready.register(rank.sentinel, select.POLLIN)
            if not rank.connection.closed:
                ready.register(rank.connection, select.POLLIN)
        if self._checker is not None:
            ready.register(self._checker.child.connection, select.POLLIN)
        if self._tester is not None:
            ready.register(self._tester.child.sentinel, select.POLLIN)
        readable = {descriptor for descriptor, _ in ready.poll(1000 * timeout)}
        if self._tester is not None and self._tester.child.sentinel in readable:
            self._send(self._tester.result())
            self._tester = None
        if self._checker is not None and self._checker.child.connection.fileno() in readable:
            self._send(self._checker.result())
            self._checker = None
        if rank is not None:
            self._read_rank(rank)
            if rank.sentinel in readable:
                self._rank_ended(rank)
        if self._failure is not None:
            return False
        return self._agent.fileno() not in readable or self._read_agent()

    def _read_agent(self) -> bool:
        try:
            data = self._agent.recv_bytes()
        except (EOFError, OSError):
            return False
        match message := self._from_agent.decode(data):
            case Stop():
                return False
            case Quiesce() | WarmSpares() | StorageHolds():
                self._decide(message)
                return True
            case Adopt() | PlanChange():
                self._end_test()
                self._plans.add(message)
                plan = self._plans.newest()
                assert plan is not None, "a plan was just added"
                has_rank = self._rank is not None and not self._rank.is_killed
                self._standby.prepare_for(plan, has_rank=has_rank)
                self._decide(Adopt(plan))
                return True
            case CheckUpdate():
                if message.member == self._spec.member:
                    self._check_update(message)
                return True
            case RunPairTest():
                if self._restarts.admit_test(message):
                    self._end_test()
                    self._tester = PairTester(self._spec, self._gpu, message, self._connections)
                return True
            case SaveRequested():
                self._save_request = message
            case SettingsChanged():
                self._adopt(message)
            case FaultFiredNotice(fired):
                self._faults = without_fired(self._faults, [fired])
            case HealRequested(healed):
                self._lasting_faults = tuple(f for f in self._lasting_faults if f.id != healed)
            case NewFault() if (fault := injected(message)) is not None:
                # An immediate fault must not fire in a spare that gets a position later.
                if fault.at_step is not None or self._is_running:
                    self._faults.append(fault)
        if self._is_running:
            self._tell_rank(data)
        return True

    def _adopt(self, changed: SettingsChanged) -> None:
        self._operating = changed
        health = self._spec.health
        adopt(changed.values, health=health)
        self._stand_in.patience = health.heartbeat_timeout_seconds
        if self._watch is not None:
            self._watch.set_limits(health.stopped_timeout_seconds, health.silent_seconds)

    def _read_rank(self, rank: Child) -> None:
        while not rank.connection.closed and rank.connection.poll():
            try:
                messages = self._from_rank.decode(rank.connection.recv_bytes())
            except (EOFError, OSError):
                rank.connection.close()
                return
            last = messages[-1]
            if isinstance(last, WorkerHeartbeat):
                self._is_rank_beating = True
                self._stand_in.heard(last.heartbeat, time.monotonic())
            if isinstance(last, PhaseDone) and last.phase is not RecoveryPhase.REBUILD:
                self._helpers.end_reader()
            if steps := [message.step for message in messages if isinstance(message, StepDone)]:
                self._step = steps[-1] + 1
                # Sooner, its imports would compete with the start. The node may lack the memory.
                with suppress(OSError):
                    self._standby.ensure()
                self._kernels.step_done(self._assignment)
            fired = {message.fault for message in messages if isinstance(message, FaultFired)}
            self._lasting_faults += tuple(f for f in self._faults if f.id in fired and f.lasts)
            self._faults = [fault for fault in self._faults if fault.id not in fired]
            if isinstance(last, Left):
                # The script's next run would start its daemons a second time.
                self._end_orphans()
            if isinstance(last, PeakSettled) and self._is_running:
                self._standby.offer_context(self._gpu, self._assignment.plan, last)
            if isinstance(last, PeakAhead):
                self._standby.give_way()
                self._tell_rank(msgspec.msgpack.encode(last))
            self._decide(*(it for it in messages if not isinstance(it, PeakSettled | PeakAhead)))

    def _rank_ended(self, rank: Child) -> None:
        code = rank.join()
        self._rank = None
        if code == PRELOAD_UNFIT and self._may_preload and not rank.is_killed:
            self._may_preload = False
            self._standby.end()
            if self._is_running:
                self._end_orphans()
                self._assign()
                return
        status = status_behind_shell(code) if self._config.script.wrapper else code
        ended = restarts.RankEnded(describe_exit(status), by_sigkill=status == -signal.SIGKILL)
        has_crashed = status > 0 or -status in CRASH_SIGNALS
        if has_crashed and (error := self._network_error(status)):
            ended = restarts.RankEnded(error, by_network=True)
        if self._restarts.is_failure(ended) and not (has_crashed and self._excuse()):
            self._failure = status
            return
        taking = Threads().submit(_take_error, self._spec.error_file)
        with suppress(TimeoutError):
            raised = taking.result(WAIT_SECONDS)
            if raised and not ended.by_network:
                ended = restarts.RankEnded(raised, by_sigkill=ended.by_sigkill)
        self._end_orphans()
        self._decide(ended)

    def _excuse(self) -> bool:
        """Take the blame if the rank has run out of memory beside the standby's context."""
        spec = self._spec
        # Unlike the error file, the spool is not on storage that may hang.
        if not self._standby.takes_blame(output_since(spec.spool, self._output_begins)):
            return False
        why = "the rank ran out of GPU memory while its standby process held a CUDA context"
        sender = self._assignment.plan.generation, spec.member
        self._send(ScriptRaised(*sender, self._step, why, "", bug_in=STANDBY_CONTEXTS))
        # Nor does the loss of this process say anything about recoveries in place.
        self._decide(Left(why, is_by_choice=True))
        return True

    def _network_error(self, status: int) -> str:
        """Return the network error behind a crash, or "". That may read torch's source."""
        output = output_since(self._spec.spool, self._output_begins)
        finding = Threads().submit(fatal_network_error, status, output)
        while wait([finding], WAIT_SECONDS).not_done:
            self._beat()
        return str(finding.result())

    def _end_orphans(self) -> None:
        """Kill what a rank has left, with heartbeats, since storage may hold a killed writer."""
        end_orphans(but=self._children, while_waiting=self._beat)

    def _beat(self) -> None:
        self._send(WorkerHeartbeat(self._log.heartbeat(time.monotonic())))

    def _decide(self, *events: restarts.Event) -> None:
        was_running = self._is_running
        now = self._spec.clock.now()
        reports: list[WorkerMessage] = []
        for effect in (it for event in events for it in self._handle(event, now)):
            match effect:
                case restarts.StartRank():
                    self._start_rank(effect)
                case restarts.StartWarmUp():
                    self._start_warm_up(effect)
                case restarts.StopRank(order):
                    if self._is_silent_too_long and self._rank is not None:
                        dump_stacks(self._rank.pid, "a command that is silent")
                    self._pause = msgspec.msgpack.encode(order)
                    self._tell_rank(self._pause)
                    if order.in_place:
                        self._helpers.prepare_next_store()
                case restarts.RestAsSpare():
                    self._tell_rank(msgspec.msgpack.encode(Assigned(None)))
                case restarts.KillRank(may_hang):
                    self._kill_rank(may_hang=may_hang)
                case _:
                    reports.append(effect)
        if was_running and not self._is_running:
            # If the heartbeats still showed the rank as starting, the agent would report a hang.
            self._show(Activity.AWAITING_PLAN, 0)
        if not self._restarts.needs_store:
            self._helpers.end()
        if reports:
            self._send(*reports)

    def _kill_rank(self, *, may_hang: bool) -> None:
        if self._rank is None:
            return
        if may_hang:
            dump_stacks(self._rank.pid, "a rank that is killed and may hang")
        self._rank.kill()

    def _handle(self, event: restarts.Event, now: float) -> list[restarts.Effect]:
        return debug_log.decide(self._restarts.handle, event, now)

    def _start_rank(self, start: restarts.StartRank) -> None:
        self._assignment = self._context_of(start)
        self._pause = None
        self._assign()
        self._helpers.start(self._assignment)

    def _context_of(self, start: restarts.StartRank) -> RankContext:
        config = updated(self._config, start.plan.megatron.command)
        config = operated(config, start.plan.megatron.operating.values)
        why_cold = self._restarts.why_cold
        return RankContext(self._spec, config, start.plan, start.place, why_cold=why_cold)

    def _assign(self) -> None:
        """Give the assignment to the resting process, or else to the standby."""
        self._output_begins = own_output_size(self._spec.spool)
        self._is_rank_beating = False
        health = self._spec.health
        self._stand_in = StandIn(health.heartbeat_seconds, health.heartbeat_timeout_seconds)
        if self._has_hooks:
            self._show(Activity.REBUILD, self._assignment.plan.generation)
        else:
            self._is_silent_too_long = False
            limits = health.stopped_timeout_seconds, health.silent_seconds
            self._watch = CommandWatch(*limits, health.heartbeat_seconds, time.monotonic())
        gpu = Gpu(self._gpu, tuple(self._faults), self._lasting_faults)
        start = pickle.dumps((gpu, replace(self._assignment, save_request=self._save_request)))
        if self._rank is None:
            self._wake_standby(start)
        else:
            self._tell_rank(msgspec.msgpack.encode(Assigned(start)))
        if self._operating is not None:
            # It may be newer than the plan.
            self._tell_rank(msgspec.msgpack.encode(self._operating))
        if self._pause is not None:
            self._tell_rank(self._pause)

    def _start_warm_up(self, start: restarts.StartWarmUp) -> None:
        command = start.command
        then = start.then
        files = command.files if command else b""
        stage = then.place.stage if then else start.stage
        order = WarmUp(self._spec, updated(self._config, command), files, stage)
        self._wake_standby(pickle.dumps((Gpu(self._gpu), order)))
        if then is not None:
            self._assignment = self._context_of(then)
            self._helpers.start(self._assignment)
        # The warm-up may fail, or a plan may need this GPU before it is over.
        self._standby.ensure()

    def _wake_standby(self, start: bytes) -> None:
        self._rank = self._standby.take()
        self._tell_rank(start)

    def _fork_standby(self) -> Child:
        if not self._has_hooks:
            return Child(run_command, self._connections)
        config = self._config
        plan = self._plans.newest()
        code = code_archive.current()
        assert code is not None, "Every script has a snapshot."
        files = b"" if plan is None else plan.megatron.changed_files
        wrapper = config.script.wrapper
        standby = Standby(config.job, self._spec, code, files, wrapper, self._may_preload)
        return Child(standby.run, self._connections)

    def _free_blocked_rank(self, now: float) -> None:
        """End the collectives of a rank that is to leave its step, and cannot (`revocation`)."""
        is_leaving = self._restarts.stage is restarts.Stage.LEAVING
        if is_leaving and self._rank is not None and self._stand_in.is_blocked(now):
            debug_log.debug("the rank is silent, so its communicators are revoked")
            trip(self._rank.pid)

    def _check_store(self) -> None:
        if why := self._helpers.why_store_is_lost():
            self._send(ConnectionLost(self._assignment.plan.generation, self._spec.member, why))

    def _watch_command(self, now: float) -> None:
        """Report the signs that a command without hooks hangs, which the controller weighs."""
        if not (self._watch and self._rank and self._is_running and self._watch.is_due(now)):
            return
        signs = self._watch.look(
            now, own_output_size(self._spec.spool), stopped_processes(self._rank.pid)
        )
        if signs is not None:
            report = CommandWatched(self._assignment.plan.generation, self._spec.member, *signs)
            has_limit = self._spec.health.silence_timeout_seconds is not None
            self._is_silent_too_long = has_limit and report.is_silent
            self._send(report)

    def _check_update(self, order: CheckUpdate) -> None:
        if self._checker is not None:
            self._checker.end()
            self._checker = None
        seconds = self._spec.health.spawn_timeout_seconds
        self._checker = UpdateChecker(self._config, order, seconds, self._connections)

    def _end_test(self) -> None:
        if self._tester is not None:
            self._discard(self._tester.child)
            self._tester = None

    def _discard(self, child: Child) -> None:
        """Kill a child, without waiting for the driver or the storage to let it go."""
        child.kill()
        self._dying.append(child)

    def _reap_dying(self) -> None:
        for child in [child for child in self._dying if child.has_ended]:
            child.join()
            self._dying.remove(child)

    @property
    def _children(self) -> list[Child]:
        children = self._rank, self._standby.child, *self._helpers.children, self._kernels.child
        checks = self._checker, self._tester
        return [*filter(None, children), *self._dying, *(check.child for check in checks if check)]

    @property
    def _connections(self) -> list[Connection]:
        """This process's open connections, which a newly forked child must close."""
        return [self._agent, *(child.connection for child in self._children)]

    def _show(self, activity: Activity, generation: int) -> None:
        """Set the activity shown in this worker's heartbeats while its rank sends none."""
        self._log.begin(activity, 0, time.monotonic(), generation=generation, cold=True)

    def _cpu_seconds(self, rank: Child) -> float:
        """Return a rank's CPU time. Behind a wrapper, Python may be any of its descendants."""
        first = psutil.Process(rank.pid)
        seconds = 0.0
        below = first.children(recursive=True) if self._config.script.wrapper else ()
        for process in first, *below:
            with suppress(psutil.NoSuchProcess):
                seconds += sum(process.cpu_times()[:2])
        return seconds

    def _send(self, *messages: WorkerMessage) -> None:
        self._agent.send_bytes(msgspec.msgpack.encode(messages))

    def _tell_rank(self, data: bytes) -> None:
        if self._rank is not None:
            # A rank that died meanwhile is noticed by its sentinel.
            with suppress(OSError):
                self._rank.connection.send_bytes(data)


def _set_gpu_variables(gpu: int) -> None:
    """Set the variables that all children of a GPU's worker inherit."""
    # A library may read this while a standby preloads it.
    os.environ["LOCAL_RANK"] = str(gpu)
    # Otherwise the title erases /proc/PID/environ, which identifies the job of this process.
    os.environ.setdefault("SPT_NOENV", "1")


def _take_error(record: Path) -> str:
    """Read and delete a rank's error, which the agent would take for a later failure's cause."""
    raised = read_error(record)
    with suppress(OSError):
        record.unlink()
    return raised
