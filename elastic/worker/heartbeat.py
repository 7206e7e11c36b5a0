"""A worker's heartbeats: what its training thread does, sent to the agent at short intervals.

The training thread records where it is and when it waits for others; a thread of its own sends
that, so heartbeats also arrive while the training thread is blocked. Once they cease, or show no
progress, the agent judges (see `health.liveness`).

Heartbeats are sent at multiples of their interval of the host's monotonic clock, which all of its
processes share. So those of a host are sent together: their agent wakes once for all of them, and
the time that they cost the training threads is spent at the same moment, not by one after the other
while the rest wait in a collective (as Petrini et al. 2003, "The Case of the Missing Supercomputer
Performance", found for the daemons of compute nodes).

Reports that nobody waits for go out with them, as most of what an agent costs is to be woken. The
first and the last rank report each step at once: a step that one alone had committed when it died
is redone, and its line would be written already.
"""

from __future__ import annotations

import math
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
from everstep.health.heartbeat import USER_CODE, Activity, ActivityLog


class HeartbeatSender:
    """Sends the heartbeats of one worker process, from `start` on until the process ends.

    `log` is for the training thread, to say what it does and when it waits for others. Once it has
    waited for data or run a callback for `slow_seconds`, each heartbeat reports that as well.
    """

    def __init__(
        self,
        member: Member,
        link: AgentLink,
        interval_seconds: float,
        slow_seconds: float = math.inf,
    ) -> None:
        self.log = ActivityLog(member.device, member.incarnation, time.monotonic())
        self._member = member
        self._link = link
        self._interval_seconds = interval_seconds
        self._slow_seconds = slow_seconds

    def start(self, locate: Callable[[], StackSnapshot], clock: JobClock) -> None:
        """Begin to send."""
        threading.Thread(None, self._send, "heartbeat", (locate, clock), daemon=True).start()

    def _send(self, locate: Callable[[], StackSnapshot], clock: JobClock) -> None:
        had_descriptor = True
        while True:
            heartbeat = self.log.heartbeat(time.monotonic())
            span = heartbeat.current
            if span.activity in USER_CODE and span.own_seconds >= self._slow_seconds:
                self._link.send_later(
                    UserCodeSlow(
                        self._member, span.step, span.activity, span.own_seconds, clock.now()
                    )
                )
            if not heartbeat.finished and span.activity is not Activity.AWAITING_PLAN:
                with suppress(Exception):  # It must not cost the worker its life.
                    heartbeat = replace(heartbeat, stack_snapshot=locate())
            self._link.send(WorkerHeartbeat(heartbeat))
            try:
                os.close(os.dup(1))
                had_descriptor = True
            except OSError:
                # Without any, the process ends here with its reason, and not in the next recovery.
                if not had_descriptor:
                    raise
                had_descriptor = False
            time.sleep(self._interval_seconds - time.monotonic() % self._interval_seconds)
