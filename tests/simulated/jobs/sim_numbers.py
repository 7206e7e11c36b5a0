"""The numerical faults of a simulated job, as all ranks see and agree on them in a vote.

The rerun machine, which reaches that agreement, has its own tests. Only its effects on the job are
simulated: a step may run several times, or be abandoned because of a faulty device or because one
worker's state must be repaired.
"""

from __future__ import annotations

from enum import Enum, auto
from random import Random

from everstep.elastic.protocol.anomalies import AnomalyKind, Diagnosis, Remedy
from everstep.elastic.protocol.messages import Anomaly
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.protocol.topology import Member


class Verdict(Enum):
    """What all ranks think of the result of a vote."""

    BELIEVED = auto()
    RUN_AGAIN = auto()
    GIVEN_UP = auto()


class SimNumbers:
    """Decides by the seed, the generation and the step, so that all ranks think the same."""

    def __init__(self, seed: int, has_spares: bool) -> None:
        self._seed = seed
        self._is_odd = Random(f"numbers {seed}").random() < 0.1
        self._remedies = [Remedy.REPAIR, Remedy.FENCE] if has_spares else [Remedy.REPAIR]

    def verdict(self, plan: Plan, step: int, run: int) -> Verdict:
        """What the vote of this run of a step leads to; runs count from 0."""
        chance = self._rng(plan, step).random()
        if not self._is_odd or chance > 0.15:
            return Verdict.BELIEVED
        if run < 1 + int(chance * 20):
            return Verdict.RUN_AGAIN
        is_over = chance < 0.1 or len(plan.layout.replicas) == 1
        return Verdict.BELIEVED if is_over else Verdict.GIVEN_UP

    def anomaly(self, plan: Plan, step: int, member: Member, now: float) -> Anomaly:
        """Why a step is given up, as `member` reports it."""
        rng = self._rng(plan, step)
        rng.random()
        suspect = rng.choice(plan.placement).member
        return Anomaly(
            generation=plan.generation,
            member=member,
            step=step,
            number=0,
            kind=AnomalyKind.WEIGHTS,
            diagnosis=Diagnosis.TRANSIENT,
            remedy=rng.choice(self._remedies),
            suspects=(suspect,),
            reason="so the seed wants it",
            began_at=now,
            at=now,
        )

    def _rng(self, plan: Plan, step: int) -> Random:
        return Random(f"numbers {self._seed} {plan.generation} {step}")
