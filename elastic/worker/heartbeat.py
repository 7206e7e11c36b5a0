"""A worker's heartbeats, which tell the agent at short intervals what the training thread is doing.

The training thread records its activity and its waits for other ranks. A separate thread sends that
record, so heartbeats also arrive while the training thread is blocked. The agent acts when
heartbeats stop or show no progress (`health.liveness`).

Heartbeats are sent at multiples of their interval on the host's monotonic clock, so all workers of
a host send at the same moment. The agent then wakes only once, and the training threads lose their
time simultaneously instead of delaying each other's collectives in turn. Petrini et al. (2003),
"The Case of the Missing Supercomputer Performance", found this effect for system daemons.

Reports that nobody waits for are sent with the heartbeats, because waking up is most of an agent's
cost. The first and the last rank report each step at once. One report would not suffice for the
step's line in steps.jsonl, because a step that only one rank committed before it died is redone.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable
from contextlib import suppress

from msgspec.structs import replace

from everstep.elastic.protocol.messages import UserCodeSlow, WorkerHeartbeat
from everstep.elastic.protocol.topology import Member
from everstep.elastic.store.job_clock import JobClock
from everstep.elastic.worker.link import AgentLink
from everstep.health.hangs import StackSnapshot
from everstep.health.heartbeat import Activity, ActivityLog


class HeartbeatSender:
    """The sender of one worker's heartbeats, from `start` until the process exits.

    The training thread records its activity and its waits in `log`. Once it has waited for data for
    `slow_seconds`, each heartbeat also carries a `UserCodeSlow`.
    """

    def __init__(
        self,
        member: Member,
        link: AgentLink,
        log: ActivityLog,
        interval_seconds: float,
        slow_seconds: float,
    ) -> None:
        self._log = log
        self._member = member
        self._link = link
        self._interval_seconds = interval_seconds
        self._slow_seconds = slow_seconds

    def start(self, locate: Callable[[], StackSnapshot], clock: JobClock) -> None:
        """Start the heartbeat thread. `locate` reports where the training thread is in its code."""
        threading.Thread(None, self._send, "heartbeat", (locate, clock), daemon=True).start()

    def _send(self, locate: Callable[[], StackSnapshot], clock: JobClock) -> None:
        had_descriptor = True
        while True:
            heartbeat = self._log.heartbeat(time.monotonic())
            span = heartbeat.current
            if span.activity is Activity.DATA and span.own_seconds >= self._slow_seconds:
                self._link.send_later(
                    UserCodeSlow(
                        self._member, span.step, span.activity, span.own_seconds, clock.now()
                    )
                )
            if not heartbeat.finished and span.activity is not Activity.AWAITING_PLAN:
                with suppress(Exception):  # A failed stack snapshot must not kill the worker.
                    heartbeat = replace(heartbeat, stack_snapshot=locate())
            self._link.send(WorkerHeartbeat(heartbeat))
            try:
                os.close(os.dup(1))
                had_descriptor = True
            except OSError:
                # A worker that is out of file descriptors fails here, not in the next recovery.
                if not had_descriptor:
                    raise
                had_descriptor = False
            time.sleep(self._interval_seconds - time.monotonic() % self._interval_seconds)
