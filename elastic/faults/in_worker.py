"""Injected faults in a worker: they strike in the step, phase and place that the file names.

The worker reports a fault before it carries it out, so that the journal has the time at which the
failure began. A fault strikes once: the replacement of the process that it struck is started
without it, and another worker that takes the target's place learns that it struck.

A fault in the rebuild or the reshard strikes in the first change of generation in which its target
takes part and whose first step is the fault's or a later one: it cannot be known beforehand at
which step a device will have returned, or a second failure will have been noticed. In the same way,
one in a save strikes in the first save of its step or of a later one.
"""

from __future__ import annotations

import ctypes
import errno
import os
import resource
import signal
import threading
import time
from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from math import nan
from typing import Final

from everstep.elastic.faults.schema import (
    NUMERICAL_FAULTS,
    RECOVERY_PHASES,
    ComponentTarget,
    Fault,
    FaultInjection,
    FaultPhase,
    NodeTarget,
    SampleTarget,
    SaveMoment,
    SlotTarget,
    without_struck,
)
from everstep.ntp.layout.groups import Coordinate

WAITING_PHASES: Final = (FaultPhase.CHECKPOINT, FaultPhase.EVALUATION, *RECOVERY_PHASES)
"""Phases that not every step has."""
ENDINGS: Final = (
    FaultInjection.SIGKILL,
    FaultInjection.SIGSTOP,
    FaultInjection.EXIT,
    FaultInjection.SEGFAULT,
    FaultInjection.ABORT,
)
"""Kinds that any thread can carry out, and that end or stop the process at once."""


class InjectedFault(RuntimeError):
    """What a fault of kind ``raise`` raises."""


class FaultHook:
    """Faults that concern one worker, and the writer beside it. Any thread may call the methods.

    `announce` is called with the fault, the step and the phase before anything is done.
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
        # The faults of samples that this worker had.
        self._met: set[int] = set()
        self._slowed: Fault | None = None

    def add(self, fault: Fault) -> None:
        """One more fault."""
        with self._changing:
            self._faults = [*self._faults, fault]

    def heal(self, fault: int) -> None:
        """This fault slows the worker no longer."""
        if self._slowed is not None and self._slowed.id == fault:
            self._slowed = None

    def slowness(self, step: int) -> float:
        """How many times as long this worker is to take for its work in `step`."""
        fault = self._slowed
        if fault is None or step >= (fault.heal_at_step or step + 1):
            return 1.0
        return fault.argument("factor") or 1.0

    @property
    def is_empty(self) -> bool:
        """Whether no fault is left to carry out."""
        return not self._faults

    def forget(self, struck: Collection[int]) -> None:
        """These faults of the file struck, here or elsewhere."""
        with self._changing:
            self._faults = without_struck(self._faults, struck)

    def due(
        self,
        coordinate: Coordinate,
        step: int,
        phase: FaultPhase,
        now: float,
        moment: SaveMoment = SaveMoment.STAGING,
        run: int = 1,
    ) -> Fault | None:
        """The fault that strikes the process at `coordinate` in this step and phase, if any.

        In a recovery `step` is the first one of the generation, and in a save that which is saved.
        `run` counts those of the step, of which there are several if its numbers are wrong.
        """
        waits = phase in WAITING_PHASES
        for fault in self._faults:
            in_step = fault.at_step in (None, step) or (waits and _has_come(fault, step))
            in_phase = fault.phase == phase or (fault.phase is None and not waits)
            in_run = (fault.argument("run") or 1) == run
            in_moment = in_run and (phase is not FaultPhase.CHECKPOINT or fault.moment is moment)
            is_then = in_step and in_phase and in_moment and self._is_time(fault, now)
            strikes_process = fault.kind not in (
                *NUMERICAL_FAULTS,
                FaultInjection.BITFLIP,
                FaultInjection.DISK_FULL,
            )
            if is_then and strikes_process and self._is_target(fault, coordinate):
                return fault
        return None

    def strike(
        self,
        coordinate: Coordinate,
        step: int,
        phase: FaultPhase,
        now: float,
        moment: SaveMoment = SaveMoment.STAGING,
        run: int = 1,
    ) -> Fault | None:
        """Carry out the fault that is due, if any, and return it. Raises as `carry_out`."""
        with self._changing:
            fault = self.due(coordinate, step, phase, now, moment, run)
            if fault is None:
                return None
            self._faults.remove(fault)
        self._announce(fault, step, phase)
        if fault.argument("factor"):
            self._slowed = fault
        carry_out(fault)
        return fault

    def follow_node(self, struck: int, step: int) -> None:
        """The fault `struck` has struck a worker. If it ends all workers of this node, it ends this
        one now: its own phase may never come, as it may wait for the one that is gone."""
        here = NodeTarget(self._node)
        for fault in self._faults:
            if fault.id == struck and fault.target == here and fault.kind in ENDINGS:
                with self._changing:
                    self._faults = [each for each in self._faults if each is not fault]
                    due = max(step, fault.at_step or 0)
                    self._announce(fault, due, fault.phase or FaultPhase.FORWARD)
                    carry_out(fault)

    def take_for_scratch(self, step: int, now: float) -> Fault | None:
        """As `take_for_writer`, for a save of `step` to the disk of this node."""
        here = NodeTarget(self._node)
        return self._take(
            step,
            FaultPhase.CHECKPOINT,
            now,
            lambda fault: fault.fills_scratch and fault.target == here and _has_come(fault, step),
        )

    def take(
        self, kinds: Collection[FaultInjection], coordinate: Coordinate, step: int, now: float
    ) -> Fault | None:
        """The fault of one of these `kinds` that is due at `coordinate`, if any. It is announced,
        and whoever asks carries it out."""
        return self._take(
            step,
            FaultPhase.FORWARD,
            now,
            lambda fault: (
                fault.kind in kinds
                and fault.at_step in (None, step)
                and self._is_target(fault, coordinate)
            ),
        )

    def factors(self, step: int, samples: Collection[int]) -> dict[int, float]:
        """By what the losses of the bad ones among these `samples` of a data step are multiplied.

        They stay bad, whoever computes them; this worker announces once that it did.
        """
        factors: dict[int, float] = {}
        for fault in self._faults:
            if isinstance(fault.target, SampleTarget) and fault.at_step == step:
                bad = set(fault.target.samples).intersection(samples)
                factors |= dict.fromkeys(bad, fault.argument("factor") or nan)
                if bad and fault.id not in self._met:
                    self._met.add(fault.id)
                    self._announce(fault, step, FaultPhase.FORWARD)
        return factors

    def take_for_writer(
        self,
        step: int,
        moment: SaveMoment,
        now: float,
        fits: Callable[[Fault], bool] = lambda _: True,
    ) -> Fault | None:
        """The fault that is due in the writer at this moment of a save of `step`, if any. It is
        announced, and whoever asks carries it out."""
        return self._take(
            step,
            FaultPhase.CHECKPOINT,
            now,
            lambda fault: (
                fault.strikes_writer
                and fault.moment is moment
                and _has_come(fault, step)
                and fits(fault)
            ),
        )

    def _take(
        self, step: int, phase: FaultPhase, now: float, is_due: Callable[[Fault], bool]
    ) -> Fault | None:
        with self._changing:
            due = (each for each in self._faults if self._is_time(each, now) and is_due(each))
            fault = next(due, None)
            if fault is None:
                return None
            self._faults.remove(fault)
        self._announce(fault, step, phase)
        return fault

    def _is_time(self, fault: Fault, now: float) -> bool:
        return fault.at_seconds is None or now - self._started_at >= fault.at_seconds

    def _is_target(self, fault: Fault, coordinate: Coordinate) -> bool:
        match fault.target:
            case SlotTarget(replica, slot, stage):
                return coordinate == Coordinate(replica, stage, slot)
            case NodeTarget(node):
                # Workers cannot cut themselves off: that is the launcher's business.
                return node == self._node and fault.kind is not FaultInjection.PARTITION
            case ComponentTarget() | SampleTarget():
                # The launcher's business, the writer's, or that of whoever computes the samples.
                return False


def _has_come(fault: Fault, step: int) -> bool:
    return fault.at_step is None or fault.at_step <= step


def carry_out(fault: Fault, file: str = "") -> None:
    """Do to this process what `fault` says. A writer gives the `file` that it writes.

    Raises InjectedFault for kind ``raise``, and OSError for a full disk.
    """
    match fault.kind:
        case FaultInjection.DISK_FULL:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), file)
        case FaultInjection.SLOW | FaultInjection.DISK_SLOW:
            time.sleep(fault.argument("seconds") or 0.0)
        case FaultInjection.STUCK:
            time.sleep(1e9)
        case FaultInjection.LOCK_GIL:
            # A lock that it takes twice, in a library that keeps Python's.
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
        case FaultInjection.SKIP_COLLECTIVE:
            # The step does it.
            return
        case FaultInjection.SIGSTOP:
            os.kill(os.getpid(), signal.SIGSTOP)
        case FaultInjection.EXIT:
            code = fault.argument("code")
            os._exit(1 if code is None else int(code))
        case FaultInjection.RAISE:
            raise InjectedFault(f"fault {fault.id} of the faults file")
        case _:
            if fault.is_of_hardware:
                # The agent does it: this process notices nothing.
                return
            assert fault.kind is FaultInjection.SIGKILL, f"{fault.kind} is refused when read"
            os.kill(os.getpid(), signal.SIGKILL)
