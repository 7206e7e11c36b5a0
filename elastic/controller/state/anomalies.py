"""The workers' reports of numerical faults, and the controller's response. This module is pure.

The workers agree among themselves on the diagnosis of an anomaly. If a GPU is at fault, its
process is killed, which is then handled as an ordinary failure.
"""

from __future__ import annotations

from msgspec import UNSET

from everstep.elastic.config.numerics import RerunConfig
from everstep.elastic.controller.base.events import Effect, Send
from everstep.elastic.protocol.anomalies import AnomalyKind, Remedy
from everstep.elastic.protocol.journal.journaled import Journaled
from everstep.elastic.protocol.journal.training import AnomalyEntry
from everstep.elastic.protocol.messages import Anomaly, Fence
from everstep.health.events import FaultKind
from everstep.health.formatting import step_name

_DESCRIPTIONS = {
    AnomalyKind.NAN: "the loss or a gradient was nan",
    AnomalyKind.INF: "the loss or a gradient was inf",
    AnomalyKind.SPIKE: "the loss was too large",
    AnomalyKind.GRAD_NORM: "the gradient norm was too large",
    AnomalyKind.WEIGHTS: "the weights or the optimizer's state were corrupt",
}


class Anomalies:
    """A job's numerical faults (anomalies)."""

    def __init__(self, settings: RerunConfig) -> None:
        self.settings = settings
        self._rollbacks: list[int] = []
        self._known: set[str] = set()

    def recall(self, journaled: Journaled, generation: int) -> None:
        """Have a new leader ignore late reports of the faults before the latest plan, `generation`.

        Its predecessor may not have got to the remedy for those of the latest plan.
        """
        self._known.update(it.id for it in journaled.of(AnomalyEntry) if it.generation < generation)

    def record(self, anomaly: Anomaly) -> list[Effect]:
        """Record a numerical fault, and kill (fence) the workers that are to blame.

        Two ranks report each anomaly, and only the first report counts. Times come from the
        reports, and are on the job's clock.
        """
        if anomaly.id in self._known:
            return []
        self._known.add(anomaly.id)
        effects: list[Effect] = [anomaly_entry(anomaly)]
        if anomaly.remedy is Remedy.FENCE:
            evidence = f"computed a wrong result: {anomaly.reason}"
            effects += (Send(Fence(it, FaultKind.SDC, evidence)) for it in anomaly.suspects)
        return effects

    def may_roll_back(self, step: int) -> bool:
        """Return whether the rollback limit allows a rollback for a numerical fault at `step`.

        If so, the rollback is counted toward the limit.
        """
        since = step - self.settings.rollback_window_steps
        if sum(earlier > since for earlier in self._rollbacks) >= self.settings.max_rollbacks:
            return False
        self._rollbacks.append(step)
        return True


def describe(anomaly: Anomaly) -> str:
    """Describe a numerical fault in a phrase that can begin a log message."""
    return f"in {step_name(anomaly.step)} {_DESCRIPTIONS[anomaly.kind]}"


def anomaly_entry(anomaly: Anomaly) -> AnomalyEntry:
    """Return the journal entry for a numerical fault, such as a NaN or a loss spike."""
    suspects = anomaly.suspects
    nodes = {member.device.node for member in suspects}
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
        node=min(nodes) if len(suspects) > len(nodes) == 1 else UNSET,
    )
