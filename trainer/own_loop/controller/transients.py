"""Removes a GPU on everstep's loop once it has had too many transient errors. Pure."""

from __future__ import annotations

from collections import defaultdict

from everstep.elastic.config.numerics import RerunConfig
from everstep.elastic.controller.events import Effect, Send
from everstep.elastic.protocol.anomalies import Diagnosis, Remedy
from everstep.elastic.protocol.messages import Anomaly, Fence
from everstep.health.events import DeviceId, FaultKind
from everstep.health.formatting import duration


class Transients:
    """The times at which each GPU computed a wrong result that its rerun did not reproduce."""

    def __init__(self, settings: RerunConfig) -> None:
        self._settings = settings
        self._times: defaultdict[DeviceId, list[float]] = defaultdict(list)

    def record(self, anomaly: Anomaly) -> list[Effect]:
        """Count a new anomaly against its suspects, and kill (fence) those that had too many."""
        if anomaly.remedy is Remedy.FENCE or anomaly.diagnosis is not Diagnosis.TRANSIENT:
            return []
        window = self._settings.transient_window_seconds
        effects: list[Effect] = []
        for suspect in anomaly.suspects:
            times = self._times[suspect.device]
            times[:] = [*(at for at in times if at > anomaly.at - window), anomaly.at]
            if len(times) >= self._settings.transients_before_report:
                evidence = f"{len(times)} transient errors within {duration(window)}"
                effects.append(Send(Fence(suspect, FaultKind.SDC, evidence)))
        return effects
