"""How far the workers of a generation are in adopting its plan.

Pure. Adopting a plan has three parts (`RecoveryPhase`), which every involved worker finishes in
order and reports. A part is finished when the last worker has finished it. A worker may lose a
connection meanwhile or afterwards. In most cases the cause is a failure whose report is under way,
and announcing a generation for it would cost a second one when the report arrives. So the lost
connection is kept as a suspicion until a failure explains it or its deadline passes.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable

from everstep.elastic.protocol.messages import PhaseDone, RecoveryPhase
from everstep.elastic.protocol.topology import Member


class Adoption:
    """The adoption of one plan by the workers that are `involved`."""

    def __init__(self, involved: Iterable[Member]) -> None:
        self._cause: str | None = None
        self._deadline = math.inf
        self._involved = frozenset(involved)
        # Empty until the first report: to plan must not take the time to make the sets.
        self._awaited: dict[RecoveryPhase, set[Member]] = {}
        self._done_at = dict.fromkeys(RecoveryPhase, 0.0)

    @property
    def awaited(self) -> Collection[Member]:
        """The workers that have not finished the part under way; none once all parts are done."""
        return next(filter(None, self._awaited.values()), ()) if self._awaited else self._involved

    def record_phase(self, done: PhaseDone) -> list[tuple[RecoveryPhase, float]]:
        """A worker finished a part.

        Returns the parts that are finished with it, and when the last worker finished each. These
        include the earlier parts, if a report of one was missed.
        """
        if not self._awaited:
            self._awaited = {part: set(self._involved) for part in RecoveryPhase}
        awaited = self._awaited[done.phase]
        if done.member not in awaited:
            return []
        awaited.remove(done.member)
        done_at = self._done_at[done.phase] = max(self._done_at[done.phase], done.at)
        if awaited:
            return []
        finished = [done.phase]
        for part, others in self._awaited.items():
            if part is done.phase:
                break
            if others:
                others.clear()
                finished.insert(-1, part)
        return [(part, done_at) for part in finished]

    def suspect(self, cause: str, deadline: float) -> None:
        """A worker lost a connection; only the first loss counts."""
        if self._cause is None:
            self._cause, self._deadline = cause, deadline

    def postpone(self, seconds: float) -> None:
        """Extend the deadline by a time in which no report could arrive."""
        self._deadline += seconds

    def overdue(self, now: float) -> str | None:
        """The cause of an announcement, once no failure explained a loss before its deadline."""
        return None if now < self._deadline else self._cause
