"""A worker of Megatron's loop: the process that starts and kills the ranks on one GPU.

The worker carries out the decisions of `elastic.worker.restarts`. It has no threads and never
initializes CUDA, so it can fork. It keeps a *standby* process ready, which has imported Megatron
and becomes the next rank. Another child checks an update of the job's command when the controller
asks.

While a rank runs, the worker relays all messages between the rank and the agent. That includes
heartbeats, so a hung rank makes its worker look hung. If a rank dies, its worker exits with the
same code or signal, so that the agent sees the original failure.
"""

from __future__ import annotations

import os
import select
import signal
import time
from contextlib import suppress
from multiprocessing.connection import Connection

import msgspec
import psutil
import torch
from setproctitle import setproctitle

from everstep.elastic.agent.processes import PRINT_STACKS, WorkerSpec
from everstep.elastic.faults.injection import injected
from everstep.elastic.faults.schema import Fault, without_fired
from everstep.elastic.linux.system_calls import adopt_orphans
from everstep.elastic.protocol.messages import (
    Adopt,
    AgentMessage,
    FaultFired,
    FaultFiredNotice,
    HealRequested,
    NewFault,
    PhaseDone,
    Quiesce,
    Quiesced,
    Ready,
    RecoveryPhase,
    SaveRequested,
    Stop,
    WorkerHeartbeat,
    WorkerMessage,
)
from everstep.elastic.protocol.plan_delta import PlanChange
from everstep.elastic.protocol.plan_history import PlanHistory
from everstep.elastic.protocol.updates import CheckUpdate
from everstep.elastic.worker import restarts
from everstep.health.heartbeat import Activity, ActivityLog
from everstep.trainer.burn_in.admission import accelerator_name, find_defect, in_training
from everstep.trainer.config.run import RunConfig
from everstep.trainer.config.updated import updated
from everstep.trainer.megatron_loop.assignment import Assignment, Gpu
from everstep.trainer.megatron_loop.children import Child, end_orphans, exit_like_child
from everstep.trainer.megatron_loop.stand_in import StandIn
from everstep.trainer.megatron_loop.standby import Standby
from everstep.trainer.megatron_loop.update_checker import UpdateChecker
from everstep.trainer.process.accelerators import accelerator_of
from everstep.trainer.process.errors import recording_errors
from everstep.trainer.script import snapshot


class Supervisor:
    """A worker process, which starts and kills the ranks on one GPU.

    `agent` is its connection to the node's agent.
    """

    def __init__(self, agent: Connection, spec: WorkerSpec, config: RunConfig) -> None:
        self._agent, self._spec, self._config = agent, spec, config
        # This leaves time for the controller to get an answer even if the rank must be killed.
        pause_seconds = spec.health.pause_timeout_seconds * 2 / 3
        self._restarts = restarts.Restarts(spec.member, pause_seconds)
        self._plans = PlanHistory()
        self._faults = list(in_training(spec.faults))
        self._lasting_faults: tuple[Fault, ...] = ()
        self._save_request: SaveRequested | None = None
        self._rank: Child | None = None
        self._standby: Child | None = None
        self._checker: UpdateChecker | None = None
        self._is_rank_beating = False
        self._stand_in = StandIn(spec.health.heartbeat_seconds)
        self._log = ActivityLog(*spec.member, time.monotonic())
        self._gpu = 0
        self._from_agent = msgspec.msgpack.Decoder(AgentMessage)
        self._from_rank = msgspec.msgpack.Decoder(list[WorkerMessage])

    def run(self) -> None:
        """Handle messages and process exits until the job is over, or the node's agent is gone."""
        spec = self._spec
        adopt_orphans()
        signal.signal(PRINT_STACKS, self._pass_signal_on)
        self._gpu, accelerator, defect = self._check_gpu()
        self._fork_standby()
        # Otherwise the title erases /proc/PID/environ, which identifies the job of this process.
        os.environ.setdefault("SPT_NOENV", "1")
        setproctitle(f"everstep {self._config.job} {spec.member} worker")
        self._send(Ready(spec.member, accelerator, defect))
        beat_at = 0.0
        while self._serve(timeout=max(0.0, beat_at - time.monotonic())):
            if (now := time.monotonic()) >= beat_at:
                beat_at = now + spec.health.heartbeat_seconds
                self._decide(restarts.Tick())
                if self._rank is None or self._rank.is_killed or not self._is_rank_beating:
                    self._send(WorkerHeartbeat(self._log.heartbeat(now)))
                else:
                    cpu_seconds = sum(psutil.Process(self._rank.pid).cpu_times()[:2])
                    if (heartbeat := self._stand_in.heartbeat(now, cpu_seconds)) is not None:
                        self._send(WorkerHeartbeat(heartbeat))

    def _serve(self, timeout: float) -> bool:
        """Handle the next event, and return whether the worker continues."""
        rank, ready = self._rank, select.poll()
        ready.register(self._agent, select.POLLIN)
        if rank is not None:
            ready.register(rank.sentinel, select.POLLIN)
            if not rank.connection.closed:
                ready.register(rank.connection, select.POLLIN)
        if self._checker is not None:
            ready.register(self._checker.child.connection, select.POLLIN)
        readable = {descriptor for descriptor, _ in ready.poll(1000 * timeout)}
        if self._checker is not None and self._checker.child.connection.fileno() in readable:
            self._send(self._checker.result())
            self._checker = None
        if rank is not None:
            self._read_rank(rank)
            if rank.sentinel in readable:
                self._rank_ended(rank)
        return self._agent.fileno() not in readable or self._read_agent()

    def _read_agent(self) -> bool:
        try:
            data = self._agent.recv_bytes()
        except (EOFError, OSError):
            return False
        match message := self._from_agent.decode(data):
            case Stop():
                return False
            case Quiesce():
                self._decide(message, data)
                return True
            case Adopt() | PlanChange():
                self._plans.add(message)
                plan = self._plans.newest()
                assert plan is not None, "a plan was just added"
                self._decide(Adopt(plan))
                return True
            case CheckUpdate():
                if message.member == self._spec.member:
                    self._check_update(message)
                return True
            case SaveRequested():
                self._save_request = message
            case FaultFiredNotice(fired):
                self._faults = without_fired(self._faults, [fired])
            case HealRequested(healed):
                self._lasting_faults = tuple(f for f in self._lasting_faults if f.id != healed)
            case NewFault() if (fault := injected(message)) is not None:
                # An immediate fault must not fire in a spare that gets a position later.
                self._faults += [fault] * (fault.at_step is not None or self._rank is not None)
        self._tell_rank(data)
        return True

    def _read_rank(self, rank: Child) -> None:
        while not rank.connection.closed and rank.connection.poll():
            try:
                messages = self._from_rank.decode(rank.connection.recv_bytes())
            except (EOFError, OSError):
                rank.connection.close()
                return
            self._is_rank_beating = True
            last = messages[-1]
            if isinstance(last, WorkerHeartbeat):
                self._stand_in.heard(last.heartbeat, time.monotonic())
            if isinstance(last, PhaseDone) and last.phase is RecoveryPhase.RESUME:
                # Forking sooner would make the standby's imports compete with the recovery.
                self._fork_standby()
            fired = {message.fault for message in messages if isinstance(message, FaultFired)}
            self._lasting_faults += tuple(f for f in self._faults if f.id in fired and f.lasts)
            self._faults = [fault for fault in self._faults if fault.id not in fired]
            if isinstance(last, Quiesced):
                # The rank has paused. Its worker answers, once the GPU is free.
                messages.pop()
                self._kill(rank)
            self._send(*messages)

    def _kill(self, rank: Child) -> None:
        """Kill the rank's process, and report in heartbeats that this worker is idle.

        If the heartbeats still showed the rank as starting, the node's agent would report a hang.
        """
        self._show(Activity.AWAITING_PLAN, 0)
        rank.kill()

    def _rank_ended(self, rank: Child) -> None:
        self._rank, code = None, rank.join()
        if not rank.is_killed:
            exit_like_child(code)
        end_orphans(but=self._children)
        self._decide(restarts.RankEnded())

    def _decide(self, event: restarts.Event, encoded: bytes = b"") -> None:
        for effect in self._restarts.handle(event, self._spec.clock.now()):
            match effect:
                case restarts.StartRank():
                    self._start_rank(effect)
                case restarts.PauseRank():
                    self._tell_rank(encoded)
                case restarts.KillRank():
                    assert self._rank is not None
                    self._kill(self._rank)
                case Quiesced():
                    self._send(effect)

    def _start_rank(self, start: restarts.StartRank) -> None:
        if self._standby is not None and self._standby.has_ended:
            self._standby.join()
            self._standby = None
        rank = self._fork_standby()
        self._rank, self._standby, self._is_rank_beating = rank, None, False
        self._stand_in = StandIn(self._spec.health.heartbeat_seconds)
        self._show(Activity.REBUILD, start.plan.generation)
        gpu = Gpu(self._gpu, tuple(self._faults), self._lasting_faults)
        assert start.plan.snapshots is not None
        config = updated(self._config, start.plan.snapshots.command)
        assignment = Assignment(self._spec, config, start.plan, start.place, self._save_request)
        with suppress(OSError):
            rank.connection.send((gpu, assignment))

    def _fork_standby(self) -> Child:
        """Return the process that waits to become the next rank, and fork one if there is none."""
        if self._standby is None:
            plan = self._plans.newest()
            files = plan.snapshots.changed_files if plan and plan.snapshots else b""
            job, is_bridge = self._config.job, self._config.megatron.bridge
            standby = Standby(job, self._spec, snapshot.current(), files, is_bridge)
            self._standby = Child(standby.run, self._connections)
        return self._standby

    def _check_update(self, order: CheckUpdate) -> None:
        if self._checker is not None:
            self._checker.end()
            self._checker = None
        seconds = self._spec.health.spawn_timeout_seconds
        self._checker = UpdateChecker(self._config, order, seconds, self._connections)

    @property
    def _children(self) -> list[Child]:
        checker = self._checker.child if self._checker else None
        return [child for child in (self._rank, self._standby, checker) if child is not None]

    @property
    def _connections(self) -> list[Connection]:
        """This process's open connections, which a newly forked child must close."""
        return [self._agent, *(child.connection for child in self._children)]

    def _show(self, activity: Activity, generation: int) -> None:
        """Set the activity shown in this worker's heartbeats while its rank sends none."""
        self._log.begin(activity, 0, time.monotonic(), generation=generation, cold=True)

    def _check_gpu(self) -> tuple[int, str, str]:
        """Test this worker's GPU in a child, and return its index, UUID and any defect."""
        spec, config = self._spec, self._config

        def main(connection: Connection) -> None:
            with recording_errors(spec):
                index = accelerator_of(
                    spec.member.device, config.cluster, torch.cuda.device_count()
                )
                if index is None:
                    raise RuntimeError("Megatron's loop needs GPUs, but torch sees none here.")
                torch.cuda.set_device(index)
                device, dtype = torch.device("cuda", index), getattr(torch, config.train.dtype)
                defect = find_defect(spec, config, dtype, device)
                connection.send((index, accelerator_name(device), defect))

        checking = Child(main, [self._agent])
        try:
            found: tuple[int, str, str] = checking.connection.recv()
        except EOFError:
            exit_like_child(checking.join())
        checking.join()
        return found

    def _send(self, *messages: WorkerMessage) -> None:
        self._agent.send_bytes(msgspec.msgpack.encode(messages))

    def _tell_rank(self, data: bytes) -> None:
        if self._rank is not None:
            # A rank that died meanwhile is noticed by its sentinel.
            with suppress(OSError):
                self._rank.connection.send_bytes(data)

    def _pass_signal_on(self, number: int, _: object) -> None:
        if self._rank is not None:
            os.kill(self._rank.pid, number)
