"""Fault injection inside a worker, at the step, phase and rank that the faults file names.

The worker announces a fault before injecting it, so that the journal has the time at which the
failure began. A fault fires once: the replacement process starts without it, and any other worker
that takes the target's rank learns that it has fired.

A fault can also target a recovery, in its `rebuild` or `reshard` phase. It then fires in the first
recovery that involves the target worker and resumes training at or after the fault's step. An exact
step cannot be required, because nobody knows in advance when a GPU will return or a second failure
will be detected. Likewise, a fault that targets a checkpoint save fires in the first save at or
after its step.
"""

from __future__ import annotations

import ctypes
import os
import resource
import signal
import threading
import time
from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from random import Random
from typing import Final

from everstep.elastic.faults.schema import (
    NUMERICAL_FAULTS,
    RECOVERY_PHASES,
    ComponentTarget,
    Fault,
    FaultInjection,
    FaultPhase,
    NodeTarget,
    SaveMoment,
    SlotTarget,
    without_fired,
)
from everstep.ntp.layout.coordinate import Coordinate

WAITING_PHASES: Final = (FaultPhase.CHECKPOINT, FaultPhase.EVALUATION, *RECOVERY_PHASES)
"""The phases that not every step has. A fault in such a phase waits for its next occurrence."""
ENDINGS: Final = (
    FaultInjection.SIGKILL,
    FaultInjection.SIGSTOP,
    FaultInjection.EXIT,
    FaultInjection.SEGFAULT,
    FaultInjection.ABORT,
)
"""The fault kinds that end or stop the process immediately, and that any thread can inject."""


class InjectedFault(RuntimeError):
    """The exception that a fault of the kind ``raise`` raises."""


class Draws:
    """Decides which microbatches or products the faults with a probability spoil in one plan.

    The draws depend on the plan's `generation` and not on the step, so that a rerun gets new ones.
    They have their own generators, which neither the script nor a snapshot knows.
    """

    def __init__(self, generation: int) -> None:
        self._generation = generation
        self._generators: dict[int, Random] = {}

    def strikes(self, fault: Fault) -> bool:
        """Return whether `fault` spoils the next one. Without a probability, it does."""
        if fault.id not in self._generators:
            seed = fault.argument("seed") or 0
            self._generators[fault.id] = Random(f"{seed} {fault.id} {self._generation}")
        return self._generators[fault.id].random() < (fault.argument("probability") or 1.0)


class FaultHook:
    """A thread-safe injector of test faults into one worker.

    Before a fault is injected, `announce` is called with the fault, the step and the phase.
    """

    def __init__(
        self,
        faults: Sequence[Fault],
        node: int,
        started_at: float,
        announce: Callable[[Fault, int, FaultPhase], None],
    ) -> None:
        self._faults = list(faults)
        self._node = node
        self._started_at = started_at
        self._announce = announce
        self._changing = threading.Lock()

    def add(self, fault: Fault) -> None:
        """Add a pending fault."""
        with self._changing:
            self._faults = [*self._faults, fault]

    @property
    def is_empty(self) -> bool:
        """Whether no fault is pending."""
        return not self._faults

    def forget(self, fired: Collection[int]) -> None:
        """Drop the faults with these ids, which have fired in this worker or in another."""
        with self._changing:
            self._faults = without_fired(self._faults, fired)

    def due(
        self,
        coordinate: Coordinate,
        step: int,
        phase: FaultPhase,
        now: float,
        moment: SaveMoment = SaveMoment.STAGING,
        run: int = 1,
    ) -> Fault | None:
        """Return the fault to inject in this step and phase into the rank at `coordinate`, if any.

        During a recovery, `step` is the step at which training resumes. During a checkpoint save,
        it is the step being saved. `run` is 1 for a step's first execution, and higher when the
        step is rerun after a numerical fault.
        """
        waits = phase in WAITING_PHASES
        for fault in self._faults:
            in_step = fault.at_step in (None, step) or (waits and _has_come(fault, step))
            in_phase = fault.phase == phase or (fault.phase is None and not waits)
            in_run = (fault.argument("run") or 1) == run
            in_moment = in_run and (phase is not FaultPhase.CHECKPOINT or fault.moment is moment)
            is_then = in_step and in_phase and in_moment and self._is_time(fault, now)
            affects_process = fault.kind not in (*NUMERICAL_FAULTS, FaultInjection.BITFLIP)
            if is_then and affects_process and self._is_target(fault, coordinate):
                return fault
        return None

    def fire(
        self,
        coordinate: Coordinate,
        step: int,
        phase: FaultPhase,
        now: float,
        moment: SaveMoment = SaveMoment.STAGING,
        run: int = 1,
    ) -> Fault | None:
        """Inject the fault that is due, if any, and return it. Raises as `carry_out` does."""
        with self._changing:
            fault = self.due(coordinate, step, phase, now, moment, run)
            if fault is None:
                return None
            self._faults.remove(fault)
        self._announce(fault, step, phase)
        carry_out(fault)
        return fault

    def follow_node(self, fired: int, step: int) -> None:
        """Fail this worker too, once an injected whole-node failure has hit another local worker.

        This worker might otherwise never reach the point at which the fault is due, because it may
        be waiting for the failed worker.
        """
        here = NodeTarget(self._node)
        for fault in self._faults:
            if fault.id == fired and fault.target == here and fault.kind in ENDINGS:
                with self._changing:
                    self._faults = [other for other in self._faults if other is not fault]
                    due = max(step, fault.at_step or 0)
                    self._announce(fault, due, fault.phase or FaultPhase.FORWARD)
                    carry_out(fault)

    def take(
        self,
        kinds: Collection[FaultInjection],
        coordinate: Coordinate,
        step: int,
        now: float,
        fits: Callable[[Fault], bool] = lambda _: True,
    ) -> Fault | None:
        """Return a fault of one of these `kinds` that is due now, for the caller to inject.

        The fault is reported as fired.
        """
        with self._changing:
            due = (
                fault
                for fault in self._faults
                if fault.kind in kinds
                and fault.at_step in (None, step)
                and self._is_time(fault, now)
                and self._is_target(fault, coordinate)
                and fits(fault)
            )
            fault = next(due, None)
            if fault is None:
                return None
            self._faults.remove(fault)
        self._announce(fault, step, FaultPhase.FORWARD)
        return fault

    def take_for_storage(self, step: int, phase: FaultPhase, now: float) -> list[Fault]:
        """Return the storage faults that are due, for the caller to inject and report."""
        with self._changing:
            due = [
                fault
                for fault in self._faults
                if fault.targets_storage
                and phase is (fault.phase or FaultPhase.FORWARD)
                and _has_come(fault, step)
                and self._is_time(fault, now)
            ]
            self._faults = [fault for fault in self._faults if fault not in due]
        return due

    def _is_time(self, fault: Fault, now: float) -> bool:
        return fault.at_seconds is None or now - self._started_at >= fault.at_seconds

    def _is_target(self, fault: Fault, coordinate: Coordinate) -> bool:
        match fault.target:
            case SlotTarget(replica, slot, stage):
                return coordinate == Coordinate(replica, stage, slot)
            case NodeTarget(node):
                # The launcher injects partitions, because a worker cannot cut itself off.
                return node == self._node and fault.kind is not FaultInjection.PARTITION
            case ComponentTarget():
                return False


def _has_come(fault: Fault, step: int) -> bool:
    return fault.at_step is None or fault.at_step <= step


def carry_out(fault: Fault) -> None:
    """Inject `fault` into this process. Raises InjectedFault for the kind ``raise``."""
    match fault.kind:
        case FaultInjection.SLOW:
            time.sleep(fault.argument("seconds") or 0.0)
        case FaultInjection.STUCK:
            time.sleep(1e9)
        case FaultInjection.LOCK_GIL:
            # Lock a mutex twice through PyDLL, which does not release the GIL.
            mutex = ctypes.create_string_buffer(128)
            for _ in range(2):
                ctypes.PyDLL(None).pthread_mutex_lock(mutex)
        case FaultInjection.SEGFAULT | FaultInjection.ABORT:
            resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
            os.abort() if fault.kind is FaultInjection.ABORT else ctypes.string_at(0)
        case FaultInjection.OOM:
            bytes(2**60)
        case FaultInjection.EXCEPTION_IN_THREAD:
            raising = replace(fault, kind=FaultInjection.RAISE)
            threading.Thread(target=carry_out, args=(raising,)).start()
        case FaultInjection.NOFILE:
            resource.setrlimit(resource.RLIMIT_NOFILE, (os.dup(1),) * 2)
        case FaultInjection.SIGSTOP:
            os.kill(os.getpid(), signal.SIGSTOP)
        case FaultInjection.EXIT:
            code = fault.argument("code")
            os._exit(1 if code is None else int(code))
        case FaultInjection.RAISE:
            raise InjectedFault(f"fault {fault.id} of the faults file")
        case _:
            if fault.is_of_hardware:
                # The agent injects hardware faults, and this process notices nothing.
                return
            assert fault.kind is FaultInjection.SIGKILL, f"A worker cannot inject {fault.kind}."
            os.kill(os.getpid(), signal.SIGKILL)
