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

import os
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace

from everstep.elastic.protocol.messages import WorkerHeartbeat
from everstep.elastic.protocol.topology import Member
from everstep.elastic.worker.link import AgentLink
from everstep.health.hangs import Whereabouts
from everstep.health.heartbeat import Activity, ActivityLog


class HeartbeatSender:
    """Sends the heartbeats of one worker process, from `start` on until the process ends.

    `log` is for the training thread, to say what it does and when it waits for others.
    """

    def __init__(self, member: Member, link: AgentLink, interval_seconds: float) -> None:
        self.log = ActivityLog(member.device, member.incarnation, time.monotonic())
        self._link = link
        self._interval_seconds = interval_seconds

    def start(self, locate: Callable[[], Whereabouts]) -> None:
        """Begin to send."""
        threading.Thread(target=self._send, args=(locate,), name="heartbeat", daemon=True).start()

    def _send(self, locate: Callable[[], Whereabouts]) -> None:
        had_descriptor = True
        while True:
            heartbeat = self.log.heartbeat(time.monotonic())
            if not heartbeat.finished and heartbeat.current.activity is not Activity.AWAITING_PLAN:
                with suppress(Exception):  # It must not cost the worker its life.
                    heartbeat = replace(heartbeat, whereabouts=locate())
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
