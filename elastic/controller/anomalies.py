"""What the workers report of wrong numbers, and what the controller does about it.

Pure. The workers agree among themselves on what an anomaly means (`trainer.rerun`). Where a device
is at fault, its process is killed, which is an ordinary failure from then on. A device that errs
now and then is taken out once it did so too often.
"""

from __future__ import annotations

from collections import defaultdict

from everstep.elastic.config.numerics import RerunConfig
from everstep.elastic.controller.events import Effect, Send
from everstep.elastic.protocol.anomalies import AnomalyKind, Diagnosis, Remedy
from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.journal.training import AnomalyEntry, RunsComparedEntry
from everstep.elastic.protocol.messages import Anomaly, Fence, StepDone
from everstep.elastic.protocol.topology import Member
from everstep.health.events import DeviceId, FaultKind
from everstep.health.formatting import duration

_WHAT = {
    AnomalyKind.NAN: "loss or gradient was nan",
    AnomalyKind.INF: "loss or gradient was inf",
    AnomalyKind.SPIKE: "the loss was too large",
    AnomalyKind.GRAD_NORM: "the gradient norm was too large",
    AnomalyKind.GRAD_SUM: "the replicas had different sums of the gradients",
    AnomalyKind.WEIGHTS: "the replicas' state was not the same",
    AnomalyKind.USER_CODE: "user code failed",
}


class Anomalies:
    """The anomalies of a job, and the transient errors of each device."""

    def __init__(self, settings: RerunConfig) -> None:
        self.settings = settings
        self._rollbacks: list[int] = []
        self._newest_difference = -1
        self._known: set[str] = set()
        self._transients: defaultdict[DeviceId, list[float]] = defaultdict(list)

    def record(self, anomaly: Anomaly) -> list[Effect]:
        """Two ranks report each anomaly; the first report counts. Times are those of the workers'
        reports, by the job's clock."""
        if anomaly.id in self._known:
            return []
        self._known.add(anomaly.id)
        effects: list[Effect] = [anomaly_entry(anomaly)]
        if anomaly.remedy is Remedy.FENCE:
            kind, evidence = (
                FaultKind.SDC,
                f"computed step {anomaly.step} wrongly: {anomaly.reason}",
            )
            if anomaly.kind is AnomalyKind.USER_CODE:
                # The GPU is healthy, and a new process opens its files and connections anew.
                kind, evidence = FaultKind.PROCESS_EXIT, anomaly.reason
            effects += (Send(Fence(each, kind, evidence)) for each in anomaly.suspects)
        elif anomaly.diagnosis is Diagnosis.TRANSIENT:
            for suspect in anomaly.suspects:
                effects += self._add_transient(suspect, anomaly.at)
        return effects

    def record_difference(self, done: StepDone) -> list[Effect]:
        """The two runs of a step, where each step runs twice. Ranks report it in any order."""
        if done.difference is None or done.step <= self._newest_difference:
            return []
        self._newest_difference = done.step
        return [RunsComparedEntry(step=done.step, difference=done.difference)]

    def may_roll_back(self, step: int) -> bool:
        """Whether the job may go back because of `step`; counts that it does."""
        since = step - self.settings.rollback_window_steps
        if sum(each > since for each in self._rollbacks) >= self.settings.max_rollbacks:
            return False
        self._rollbacks.append(step)
        return True

    def _add_transient(self, suspect: Member, at: float) -> list[Effect]:
        window = self.settings.transient_window_seconds
        errors = self._transients[suspect.device]
        errors[:] = [*(each for each in errors if each > at - window), at]
        if len(errors) < self.settings.transients_before_report:
            return []
        evidence = f"{len(errors)} transient errors within {duration(window)}"
        return [Send(Fence(suspect, FaultKind.SDC, evidence))]


def describe(anomaly: Anomaly) -> str:
    """What was wrong, as the beginning of a sentence."""
    return f"in step {anomaly.step} {_WHAT[anomaly.kind]}"


def anomaly_entry(anomaly: Anomaly) -> JournalEntry:
    """The journal's entry of an anomaly."""
    suspects = anomaly.suspects
    return AnomalyEntry(
        id=anomaly.id,
        step=anomaly.step,
        generation=anomaly.generation,
        kind=anomaly.kind,
        diagnosis=anomaly.diagnosis,
        action=anomaly.remedy,
        device=str(suspects[0].device) if len(suspects) == 1 else None,
        began_at=anomaly.began_at,
        diagnosed_at=anomaly.at,
        reason=anomaly.reason,
    )
