"""The comparison of a job's failed attempts, which finds errors that repeat. This module is pure.

An *attempt* is the run of one plan. Errors that differ only in numbers, such as GPU indices, count
as the same error. `attempts` decides what follows from a repeated one.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from everstep.elastic.controller.errors import OF_SOFTWARE, without_numbers
from everstep.elastic.protocol.attempts import ErrorKind
from everstep.elastic.protocol.journal.failures import AttemptFailedEntry
from everstep.health.events import DeviceId

ATTEMPTS = 2
"""The number of attempts that may fail with the same error before the job does something else."""
MEMORY_STEPS = 100
"""A layout that runs out of memory twice within this many steps does not fit. The steps may differ,
because fragmentation and sequence lengths do."""


class SameError:
    """The `failed` attempts of a job with these numbers of workers and nodes, oldest first."""

    def __init__(self, workers: int, nodes: int) -> None:
        self._workers, self._nodes = workers, nodes
        self.failed: list[AttemptFailedEntry] = []

    def like(self, attempt: AttemptFailedEntry, steps: int) -> list[AttemptFailedEntry]:
        """Return the attempts that failed as `attempt` did, at most `steps` steps away from it."""
        error = without_numbers(attempt.error)
        return [
            other
            for other in self.failed
            if other.kind == attempt.kind
            and abs(other.step - attempt.step) <= steps
            and (other.kind != ErrorKind.CRASH or without_numbers(other.error) == error)
        ]

    def suspects(
        self, attempts: Sequence[AttemptFailedEntry], devices: Iterable[DeviceId]
    ) -> frozenset[DeviceId]:
        """Return those of `devices` that may have caused the error of all `attempts`.

        These are the GPUs that had it every time, or else the GPUs of the one node that did.
        """
        had_it = [frozenset(attempt.devices) for attempt in attempts]
        if len(frozenset.union(*had_it)) >= self._workers:
            return frozenset()
        by_name = {str(device): device for device in devices}
        found = [frozenset(by_name[name] for name in by_name.keys() & names) for names in had_it]
        if (always := frozenset.intersection(*found)) or attempts[0].kind in OF_SOFTWARE:
            return always
        nodes = set.intersection(*({device.node for device in some} for some in found))
        is_of_node = self._nodes > 1 and len(nodes) == 1
        return frozenset(d for d in by_name.values() if is_of_node and d.node in nodes)
