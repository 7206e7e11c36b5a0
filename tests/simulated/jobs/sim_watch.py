"""A simulated node's monitoring of its workers: their heartbeats, and `NodeProcesses.watch`.

`health.liveness` evaluates the heartbeats. The fault injector decides which workers hang, so this
module looks only for stalls.
"""

from __future__ import annotations

import math
from collections.abc import Iterable

from sim_clocks import SimClocks
from sim_ranks import SimWorker

from everstep.elastic.config.health import HealthConfig
from everstep.elastic.protocol.topology import Member
from everstep.health.heartbeat import Activity, Heartbeat, Span
from everstep.health.liveness import Liveness, Stalled

FLUSH_SECONDS = 3.0
"""So that some steps fall between two heartbeats, as they do where steps are short."""
_LEARNED = (Span(Activity.COMPUTING, 0, 0, cold=False, own_seconds=0.1, longest_wait_seconds=0.1),)


class Watch:
    """Watch over the processes of one life of an agent."""

    def __init__(self, clocks: SimClocks, settings: HealthConfig) -> None:
        self._clocks = clocks
        self._liveness = Liveness(settings, clocks.monotonic())
        self._looks = 0
        self._looks_per_flush = math.ceil(FLUSH_SECONDS / settings.heartbeat_seconds)

    def started(self, member: Member) -> None:
        """A process was started."""
        self._liveness.started(member.device, member.incarnation, self._clocks.monotonic())

    def ended(self, member: Member) -> None:
        """It is gone."""
        self._liveness.ended(member.device, member.incarnation)

    def look(self, workers: Iterable[SimWorker]) -> Stalled | None:
        """Read the heartbeats of workers that are not stopped, and judge."""
        self._looks += 1
        for worker in workers:
            if not worker.dead and not worker.hung:
                if self._looks % self._looks_per_flush == 0:
                    worker.link.flush()
                self._liveness.observe(_heartbeat(worker), self._clocks.monotonic())
        assert not self._liveness.expired(self._clocks.monotonic(), ()), (
            "only the fault injector reports hangs"
        )
        return self._liveness.stalled()


def _heartbeat(worker: SimWorker) -> Heartbeat:
    doing, since = worker.doing(), worker.waits_since()
    activity = Activity.AWAITING_PLAN if doing is None else Activity.COMPUTING
    if doing is not None and worker.awaits_step:
        activity = Activity.AWAITING_STEP
    step, generation, stack_snapshot = doing or (0, 0, None)
    return Heartbeat(
        worker.member.device,
        worker.member.incarnation,
        # No step is cold, so that a stall is noticed soon.
        Span(activity, step, generation, False, 0.0, 0.0),
        worker.world.clock.now - since if since is not None else None,
        _LEARNED,
        stack_snapshot=stack_snapshot,
    )
