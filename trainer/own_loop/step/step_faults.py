"""The points at which injected faults fire in a step and in a recovery."""

from __future__ import annotations

from collections.abc import Callable, Collection
from functools import partial
from typing import cast

from torch import Tensor, nn

from everstep.elastic.faults.in_worker import FaultHook
from everstep.elastic.faults.schema import RECOVERY_PHASES, Fault, FaultInjection, FaultPhase
from everstep.elastic.protocol.frozen_plan import OwnLoopPlan
from everstep.elastic.store.job_clock import JobClock
from everstep.ntp.uneven.model.slot import Slot
from everstep.trainer.own_loop.step.numerical_faults import NumericalFaults
from everstep.trainer.own_loop.step.train_state import TrainState
from everstep.trainer.own_loop.worker.runtime import Worker


class StepFaults:
    """Triggers injected faults at their scheduled points in a training step.

    `hook` holds the scheduled faults, and `current` returns the training state. `run` is 1 when a
    step is first computed, and increases with each rerun.
    """

    def __init__(
        self, hook: FaultHook, worker: Worker, clock: JobClock, current: Callable[[], TrainState]
    ) -> None:
        self.hook, self.run = hook, 1
        self.numerical_faults = NumericalFaults(self._due)
        self._worker, self._clock, self._current = worker, clock, current

    def begin_step(self) -> None:
        """Set up a new step's injected faults, and fire any aimed at the parameter all-gather."""
        self._arm()
        self.run = 1
        self.fire(FaultPhase.GATHER)
        self._worker.groups.collective_log.clock.slowed = self.hook.slowness(
            self._worker.machine.session.step
        )

    def after_gradient_sync(self) -> None:
        """Inject any scheduled bit flip into the weights, Adam moments or reduced gradients."""
        if not self.hook.is_empty:
            self.numerical_faults.flip(self._current().held[0])

    def fire(self, phase: FaultPhase) -> None:
        """Fire the injected fault that is due in this phase, if there is one."""
        if self.hook.is_empty:
            return
        worker = self._worker.machine
        if phase in RECOVERY_PHASES:
            plan = worker.plan
            assert plan is not None, "A recovery always has a plan."
            step = plan.resume_step
        else:
            plan, step = self._current().plan, worker.session.step
        if self._had_predecessor(plan, step):
            return
        self.hook.forget(worker.fired)
        run = 1 if phase in RECOVERY_PHASES else self.run
        fault = self.hook.fire(worker.coordinate, step, phase, self._clock.now(), run=run)
        if fault is not None and fault.kind is FaultInjection.SKIP_COLLECTIVE:
            self._worker.groups.collective_log.skips = True

    def _due(self, kinds: Collection[FaultInjection]) -> Fault | None:
        machine, plan = self._worker.machine, self._current().plan
        step = machine.session.step
        if self._had_predecessor(plan, step):
            return None
        self.hook.forget(machine.fired)
        return self.hook.take(kinds, machine.coordinate, step, self._clock.now())

    def _had_predecessor(self, plan: OwnLoopPlan, step: int) -> bool:
        """Return whether this worker has taken over another worker's rank and is redoing `step`.

        In that case, the faults injected for this rank and step have already fired.
        """
        redone = plan.redone and step == plan.resume_step
        return redone and plan.has_new_position(self._worker.machine.member)

    def _arm(self) -> None:
        """Install hooks that fire forward and backward faults in the middle of the model."""
        model = self._current().chunks[0]
        has_no_faults = self.hook.is_empty and not self.numerical_faults.is_persistent
        slot = cast(Slot, model.slot)
        for link, phase in ((slot.dispatch, FaultPhase.DISPATCH), (slot.context, FaultPhase.KEYS)):
            if link is not None and not has_no_faults:
                link.all_to_all.midway = partial(self.fire, phase)
        if has_no_faults or getattr(model, "faults_armed", False):
            return
        layers = model.decoder.layers  # type: ignore[union-attr]
        middle: nn.Module = layers[len(layers) // 2]  # type: ignore[index, arg-type, assignment]

        def in_forward(
            module: nn.Module, _inputs: object, outputs: tuple[Tensor, object]
        ) -> tuple[Tensor, object]:
            if not module.training:
                return outputs
            self.fire(FaultPhase.FORWARD)
            hidden = self.numerical_faults.spoil(outputs[0])
            if hidden.requires_grad:
                hidden.register_hook(lambda _gradient: self.fire(FaultPhase.BACKWARD))
            else:
                # All layers up to here are frozen, so backward does not come this far.
                self.fire(FaultPhase.BACKWARD)
            return hidden, outputs[1]

        middle.register_forward_hook(in_forward)
        model.faults_armed = True  # type: ignore[assignment]
