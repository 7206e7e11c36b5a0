"""Reports the anomalies of a step, and the suspected workers, to the controller."""

from __future__ import annotations

from collections.abc import Callable

from everstep.elastic.protocol.anomalies import AnomalyKind, Diagnosis, Remedy
from everstep.elastic.protocol.messages import Anomaly
from everstep.elastic.protocol.topology import Member
from everstep.elastic.store.job_clock import JobClock
from everstep.trainer.config.run import RunConfig
from everstep.trainer.own_loop.rerun.machine import Finding
from everstep.trainer.own_loop.step.train_state import TrainState
from everstep.trainer.own_loop.worker.runtime import Worker


class AnomalyReports:
    """A worker's reports of anomalies, such as NaNs and loss spikes, to the controller.

    `current` returns the worker's training state. All ranks must make the same calls, because
    collectives find the suspects. `count` is the number of reports in the current step.
    """

    def __init__(
        self, config: RunConfig, worker: Worker, clock: JobClock, current: Callable[[], TrainState]
    ) -> None:
        self._config, self._worker, self._clock, self._current = config, worker, clock, current
        self._outvoted: tuple[Member, ...] = ()
        self.count = 0

    def continues_after(self, anomaly: Anomaly) -> bool:
        """Report an anomaly, such as a NaN, and return whether the step can continue.

        The step is abandoned if the controller must act on the anomaly.
        """
        if anomaly.needs_controller:
            self._worker.give_up_step(anomaly)
        else:
            self._worker.report(anomaly)
        return not anomaly.needs_controller

    def find_outvoted(self) -> int | None:
        """Find the workers whose all-reduced gradients differ from those of most replicas.

        If these workers all belong to one expert-parallel group, returns the index of that group.
        Otherwise returns None.
        """
        plan, found = self._current().plan, self._current().check.find_wrong_sums()
        self._outvoted = tuple(
            member for coordinate, member in plan.placement if coordinate in found.wrong
        )
        ep_groups = {plan.ep_group_of(coordinate.replica) for coordinate in found.wrong}
        if found.is_tied or len(ep_groups) != 1:
            return None
        return list(plan.by_ep_group).index(*ep_groups)

    def of_rerun(self, finding: Finding | None) -> Anomaly:
        """Build the report of a rerun's diagnosis."""
        assert finding is not None
        suspects = self._outvoted
        if finding.kind is not AnomalyKind.GRAD_SUM:
            suspects = self._current().reruns.suspects(finding)
        return self.of(finding, suspects, self._config.rerun.rollback_steps)

    def of_corruption(self) -> Anomaly:
        """Build the report of weights or optimizer state that were silently corrupted.

        Such state changed outside an optimizer step, or differs between replicas.
        """
        plan, policy = self._current().plan, self._config.sdc.on_tie
        corruption = self._current().check.find()
        wrong = tuple(
            member for coordinate, member in plan.placement if coordinate in corruption.wrong
        )
        diagnosis, remedy = Diagnosis.TRANSIENT, Remedy.REPAIR
        reason = "parameters or Adam moments changed without an optimizer step"
        if corruption.is_tied:
            remedies = {"restore": Remedy.ROLLBACK, "halt": Remedy.HALT}
            diagnosis, remedy = Diagnosis.UNDECIDED, remedies.get(policy, Remedy.CONTINUE)
            reason = (
                "parameters or Adam moments differ between replicas, and the corrupt replica "
                "cannot be identified"
            )
        finding = Finding(AnomalyKind.WEIGHTS, diagnosis, remedy, None, reason)
        return self.of(finding, wrong, self._config.sdc.every_steps or 0)

    def of(self, finding: Finding, suspects: tuple[Member, ...], steps_back: int = 0) -> Anomaly:
        """Build the message that reports an anomaly in the current step to the controller.

        `steps_back` is how many steps earlier the fault may have occurred.
        """
        machine = self._worker.machine
        step = machine.session.step
        self.count += 1
        return Anomaly(
            generation=machine.generation,
            member=machine.member,
            step=step,
            number=self.count - 1,
            kind=finding.kind,
            diagnosis=finding.diagnosis,
            remedy=finding.remedy,
            suspects=suspects,
            reason=finding.reason,
            began_at=machine.step_began_at,
            at=self._clock.now(),
            sound_before=max(0, step - steps_back),
        )
