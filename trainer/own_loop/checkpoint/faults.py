"""Injected faults that fire in a worker or its checkpoint writer during a save."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass

from everstep.elastic.checkpoint.manifest import CheckpointId
from everstep.elastic.faults.in_worker import FaultHook
from everstep.elastic.faults.schema import Fault, FaultPhase, SaveMoment
from everstep.elastic.store.job_clock import JobClock
from everstep.trainer.own_loop.worker.damage import damage, find
from everstep.trainer.own_loop.worker.machine import WorkerMachine


@dataclass(frozen=True, slots=True)
class SaveFaults:
    """The injected faults of one worker's saves. Any thread may call the methods."""

    faults: FaultHook
    machine: WorkerMachine
    clock: JobClock

    def fire(self, checkpoint: CheckpointId, moment: SaveMoment) -> None:
        """Fire the fault in this worker that is due at this moment of a save, if there is one."""
        if not self.faults.is_empty:
            self.faults.forget(self.machine.fired)
            coordinate, now = self.machine.coordinate, self.clock.now()
            self.faults.fire(coordinate, checkpoint.step, FaultPhase.CHECKPOINT, now, moment)

    def for_writer(self, checkpoint: CheckpointId, moment: SaveMoment) -> Fault | None:
        """Return the fault that the writer must fire at this moment of a save, if there is one."""
        if self.faults.is_empty or not self._is_first:
            return None
        self.faults.forget(self.machine.fired)
        return self.faults.take_for_writer(checkpoint.step, moment, self.clock.now())

    def for_local_disk(self, checkpoint: CheckpointId) -> Fault | None:
        """Return the fault that the writer must fire on the node's local disk, if there is one."""
        return self.faults.take_for_local_disk(checkpoint.step, self.clock.now())

    def damage(self, checkpoint: CheckpointId, folder: str) -> None:
        """Damage the checkpoint just finalized in `folder`, if a fault is due and storage
        allows."""
        if self.faults.is_empty:
            return
        with suppress(OSError):
            fault = self.faults.take_for_writer(
                checkpoint.step,
                SaveMoment.FINALIZED,
                self.clock.now(),
                fits=lambda fault: find(folder, fault) is not None,
            )
            if fault is not None:
                damage(folder, fault)

    @property
    def _is_first(self) -> bool:
        plan = self.machine.plan
        return plan is not None and plan.placement[0].member == self.machine.member
