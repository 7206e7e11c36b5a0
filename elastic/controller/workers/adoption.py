"""The workers' progress in switching to (adopting) a new plan. This module is pure.

Every involved worker finishes the three phases of `RecoveryPhase` in order, and reports each. A
phase is finished when the last worker has finished it.

A worker may lose a connection during or after the adoption. The cause is usually a failure whose
report has not arrived yet, and starting a recovery at once would cost a second recovery when the
report arrives. So a lost connection remains a suspicion until a failure explains it or its deadline
passes.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Set

from everstep.elastic.protocol.messages import PhaseDone, RecoveryPhase
from everstep.elastic.protocol.topology import Member


class Adoption:
    """The progress of the `involved` workers through the recovery phases of a new plan."""

    def __init__(self, involved: Iterable[Member]) -> None:
        self._cause: str | None = None
        self._deadline = math.inf
        self._involved = frozenset(involved)
        # Empty until the first report, so that building the sets does not delay planning.
        self._awaited: dict[RecoveryPhase, set[Member]] = {}
        self._done_at = dict.fromkeys(RecoveryPhase, 0.0)

    @property
    def awaited(self) -> Collection[Member]:
        """The workers that have not finished the current recovery phase. Empty after the last."""
        return next(filter(None, self._awaited.values()), ()) if self._awaited else self._involved

    def awaited_in(self, phase: RecoveryPhase) -> Set[Member]:
        """Return the workers that have not finished `phase`."""
        return self._awaited.get(phase, self._involved)

    def record_phase(self, done: PhaseDone) -> list[tuple[RecoveryPhase, float]]:
        """Record that a worker finished a recovery phase (rebuild, reshard or resume).

        Returns the phases that all workers have now finished, each with the time at which the last
        worker finished. A finished phase implies that all earlier phases are finished, even if a
        worker's report of one was missed.
        """
        if not self._awaited:
            self._awaited = {phase: set(self._involved) for phase in RecoveryPhase}
        awaited = self._awaited[done.phase]
        if done.member not in awaited:
            return []
        awaited.remove(done.member)
        done_at = self._done_at[done.phase] = max(self._done_at[done.phase], done.at)
        if awaited:
            return []
        finished = [done.phase]
        for phase, others in self._awaited.items():
            if phase is done.phase:
                break
            if others:
                others.clear()
                finished.insert(-1, phase)
        return [(phase, done_at) for phase in finished]

    def suspect(self, cause: str, deadline: float) -> None:
        """Record that a worker lost its connection to a peer, unless such a loss is already known.

        A recovery starts at `deadline` if no failure has been reported by then.
        """
        if self._cause is None:
            self._cause = cause
            self._deadline = deadline

    def postpone(self, seconds: float) -> None:
        """Wait `seconds` longer for a failure report after a worker lost its connection to a peer.

        `seconds` is the length of a store outage, during which no failure could be reported.
        """
        self._deadline += seconds

    def overdue(self, now: float) -> str | None:
        """Return the reason for a recovery if a worker lost a connection and no failure is known.

        A lost connection usually means that a peer has failed. So the result is None until the
        deadline for reporting that failure has passed.
        """
        return None if now < self._deadline else self._cause
