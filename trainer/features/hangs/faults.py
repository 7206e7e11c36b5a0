"""Fault injection in a rank.

`fault_points` maps each fault phase to a point in Megatron's loop. A fault fires once. If
it makes a GPU slow or faulty, the effect lasts, because the worker passes the fault on with each
later plan.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from typing import Any, Final

import torch
from torch import Tensor

from everstep.elastic.faults.in_worker import Draws, FaultHook
from everstep.elastic.faults.injection import injected
from everstep.elastic.faults.schema import (
    NUMERICAL_FAULTS,
    Fault,
    FaultInjection,
    FaultPhase,
    SaveMoment,
)
from everstep.elastic.faults.storage import StorageFaults
from everstep.elastic.protocol.messages import FaultFired, FaultFiredNotice, HealRequested, NewFault
from everstep.elastic.worker.link import AgentLink, Received
from everstep.ntp.common.gpu_sleep import cycles_per_millisecond
from everstep.trainer.base.assignment import Gpu, RankContext

DEFAULT_BIT: Final = 20
DEFAULT_PRODUCT_BIT: Final = 25
"""A bit of the exponent, which changes a value by a factor of 16."""


class RankFaults:
    """Fires the injected faults of one rank. It implements `fault_points.FaultInjector`."""

    def __init__(self, gpu: Gpu, assignment: RankContext, link: AgentLink) -> None:
        self._link = link
        self._now = assignment.spec.clock.now
        self._cycles = self._added_milliseconds = 0.0
        save = assignment.config.checkpoint.location
        self._storage = StorageFaults(assignment.logs.parent, save, self._now)
        self.follow(gpu, assignment)

    def follow(self, gpu: Gpu, assignment: RankContext) -> None:
        """Fire those of a GPU's faults that target this rank's position in a new plan."""
        self._assignment = assignment
        self._step = assignment.plan.resume_step
        started_at = assignment.spec.started_at
        self._hook = FaultHook(gpu.faults, assignment.node, started_at, self._announce)
        self._lasting = list(gpu.lasting_faults)
        self._draws = Draws(assignment.plan.generation)
        self._storage.start(gpu.faults)

    def receive(self, message: Received) -> None:
        """Handle a message from the node's agent. This runs in the connection's thread."""
        if isinstance(message, NewFault) and (fault := injected(message)) is not None:
            self._storage.expect(fault)
            self._hook.add(fault)
        elif isinstance(message, FaultFiredNotice):
            self._hook.forget([message.fault])
            self._hook.follow_node(message.fault, self._step)
        elif isinstance(message, HealRequested):
            self._lasting = [lasting for lasting in self._lasting if lasting.id != message.fault]

    @property
    def is_idle(self) -> bool:
        """Whether no injected fault is waiting to fire, and none still affects this GPU."""
        return self._hook.is_empty and not self._lasting

    def is_due(self, phase: FaultPhase, step: int, run: int = 1) -> bool:
        """Return whether a fault is scheduled for this phase of the step."""
        if self._hook.is_empty:
            return False
        fault = self._hook.due(self._assignment.place, step, phase, self._now(), run=run)
        return fault is not None and fault.phase is phase

    def fire(
        self, phase: FaultPhase, step: int, run: int = 1, moment: SaveMoment = SaveMoment.STAGING
    ) -> None:
        """Fire the injected fault that is scheduled for this phase of the step, if there is one."""
        self._step = step
        if self._hook.is_empty:
            return
        if moment is SaveMoment.STAGING:
            for fault in self._hook.take_for_storage(step, phase, self._now()):
                if self._storage.fire(fault):
                    self._announce(fault, step, phase)
        self._hook.fire(self._assignment.place, step, phase, self._now(), moment, run)

    def slows(self, step: int) -> bool:
        """Return whether an injected fault slows this GPU down in `step`."""
        return next(self._lasts(step, FaultInjection.SLOW), None) is not None

    def slowed(self, step: int, work: Callable[[], Any]) -> Any:
        """Run `work`, and then keep the GPU busy for the extra time that a slow GPU would need."""
        fault = next(self._lasts(step, FaultInjection.SLOW), None)
        if fault is None or torch.cuda.is_current_stream_capturing():
            return work()
        self._cycles = self._cycles or cycles_per_millisecond()
        began = torch.cuda.Event(enable_timing=True)
        ended = torch.cuda.Event(enable_timing=True)
        added_before = self._added_milliseconds
        began.record()
        result = work()
        ended.record()
        ended.synchronize()
        # A part of the work may have been slowed already.
        added = self._added_milliseconds - added_before
        worked = began.elapsed_time(ended) - added
        more = max(0.0, worked * ((fault.argument("factor") or 1.0) - 1.0) - added)
        torch.cuda._sleep(int(more * self._cycles))
        self._added_milliseconds += more
        return result

    def output_factor(self, step: int) -> float:
        """Return the factor by which an injected fault scales the next forward pass's output."""
        return self._factor(step, lambda fault: not fault.argument("gradients_only"))

    def gradient_factor(self, step: int) -> float:
        """Return the factor by which an injected fault scales only the gradient of that output."""
        return self._factor(step, lambda fault: bool(fault.argument("gradients_only")))

    def _factor(self, step: int, fits: Callable[[Fault], bool]) -> float:
        lasting = self._lasts(step, *NUMERICAL_FAULTS)
        fault = next((it for it in lasting if fits(it) and self._strikes(it)), None)
        if fault is None:
            place = self._assignment.place
            fault = self._hook.take(NUMERICAL_FAULTS, place, step, self._now(), fits)
            if fault is None or not self._strikes(fault):
                return 1.0
        return fault.argument("factor") or math.nan

    def _strikes(self, fault: Fault) -> bool:
        # A CUDA graph would repeat one draw in every replay.
        if fault.argument("probability") and torch.cuda.is_current_stream_capturing():
            return False
        return self._draws.strikes(fault)

    def flip_bit(self, step: int, weights: Callable[[], Tensor]) -> None:
        """Inject a bit flip into the first master weight, if one is scheduled for `step`."""
        if (fault := self._take_bitflip(step, of_products=False)) is not None:
            _flip(weights(), fault.argument("bit"), DEFAULT_BIT)

    def product_spoiler(self, step: int) -> Callable[[Tensor], None] | None:
        """Return what flips a bit in some matrix products of `step`, if a fault asks for that."""
        self._take_bitflip(step, of_products=True)
        if (fault := next(self._lasts(step, FaultInjection.BITFLIP), None)) is None:
            return None

        def spoil(product: Tensor) -> None:
            if self._strikes(fault):
                _flip(product, fault.argument("bit"), DEFAULT_PRODUCT_BIT)

        return spoil

    def _take_bitflip(self, step: int, *, of_products: bool) -> Fault | None:
        if self._hook.is_empty:
            return None
        kinds, place = [FaultInjection.BITFLIP], self._assignment.place
        return self._hook.take(kinds, place, step, self._now(), lambda it: it.lasts == of_products)

    def _lasts(self, step: int, *kinds: FaultInjection) -> Iterator[Fault]:
        for fault in self._lasting:
            if fault.kind in kinds and step < (fault.heal_at_step or math.inf):
                yield fault

    def _announce(self, fault: Fault, step: int, phase: FaultPhase) -> None:
        self._link.send(
            FaultFired(fault.id, self._assignment.spec.member, step, phase, self._now())
        )
        if fault.lasts:
            self._lasting.append(fault)


def _flip(values: Tensor, given: float | None, default: int) -> None:
    """Flip a bit of the first value, counted as in float32. A narrower type has the upper bits."""
    first = values.data.view(-1)[:1].view(torch.uint8)
    byte, bit = divmod(default if given is None else int(given), 8)
    first[byte % len(first)] ^= 1 << bit
