"""What a job does while storage hangs. This module is pure.

While storage holds up a worker that the job waits for, any other may be waiting for that one. So
the controller keeps saying so, and each time all deadlines begin anew, on every node. One deadline
takes their place: if no rank moves for the collective timeout, and only a few nodes are affected,
the job continues without them. With more, nothing but waiting can help.

The deadlines of a stop and of retries keep running. gloo still raises its own timeouts, and so does
NCCL in a command without hooks. These count as storage errors, and halt the job if they repeat.
Further limits are:

- A new leader needs the journal. If no controller can read it, the ranks train on, and failures and
  requests are handled once the storage returns.
- A dead data server that only a few nodes have asked looks like a fault of their mounts.
- Outside a steady iteration, a GPU hang goes unnoticed while any thread of a rank waits for
  storage.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from typing import Final

from everstep.elastic.controller.base.events import Effect, Send
from everstep.elastic.controller.policy.policy import FailurePolicy
from everstep.elastic.controller.policy.restrictions import can_spare
from everstep.elastic.controller.state.job import Job
from everstep.elastic.planning.explain import few
from everstep.elastic.protocol.attempts import Error, ErrorKind
from everstep.elastic.protocol.journal.failures import StorageAnswersEntry, StorageHangsEntry
from everstep.elastic.protocol.messages import StorageHolds
from everstep.elastic.protocol.topology import Member
from everstep.health.policy import storage_look_seconds

NOTED_SECONDS: Final = 10.0
"""The shortest wait that the journal mentions, and the least time between two such entries."""


class HungStorage:
    """The response of `job` to its agents' reports about storage."""

    def __init__(self, job: Job, policy: FailurePolicy) -> None:
        self._job = job
        self._policy = policy
        self.held_at = -math.inf
        """When the agents were last told that storage holds up the job."""
        self._alone_since: dict[int, float] = {}
        self._moved_at = -math.inf
        self._noted: list[int] = []
        self._noted_at = -math.inf
        self._began_at = 0.0
        self._checked_at: float | None = None

    def check(self, now: float, *, is_tick: bool, may_be_training: bool = False) -> list[Effect]:
        """Act on the reports. A command without hooks `may_be_training` whatever they say."""
        job = self._job
        # After a timeout, the ranks may be gone before the next tick.
        timeout = self._policy.evidence.take_timeout()
        if not (is_tick or timeout):
            return []
        job.storage.expire(now)
        result = self._note(now)
        held = job.storage.held_among(job.quiescence.awaited if job.is_announced else job.placed)
        if job.is_announced:
            held = self._without_banned(held)
        # An agent that hangs before it registers cannot report that.
        holds_start = not job.plans and job.storage.is_widespread
        if holds_start and self._checked_at is not None:
            job.quiescence.postpone(now - self._checked_at)
        self._checked_at = now
        if held or holds_start:
            result += self._hold(now)
        alone = () if job.storage.is_widespread else sorted({it.device.node for it in held})
        self._alone_since = {node: self._alone_since.get(node, now) for node in alone}
        if may_be_training:
            self._moved_at = now
        nodes = self._nodes_to_replace(timeout, now)
        return result + self._replace(nodes, now) if nodes else result

    def _hold(self, now: float) -> list[Effect]:
        job = self._job
        job.quiescence.extend(now, job.quiescence.timeout_seconds)
        if now < self.held_at + storage_look_seconds(job.limits):
            return []
        self.held_at = now
        return [Send(StorageHolds())]

    def _without_banned(self, held: Sequence[Member]) -> list[Member]:
        """Stop waiting for replaced nodes, whose ranks even SIGKILL may not end."""
        job = self._job
        bans = (ban for ban in self._job.bans.active if ban.generation == max(job.plans))
        banned = {name for ban in bans for name in ban.devices} if held else set()
        for member in held:
            if job.stops_at_once and str(member.device) in banned:
                job.quiescence.excuse(member)
        return [member for member in held if member in job.quiescence.awaited]

    def _nodes_to_replace(self, timeout: float, now: float) -> list[int]:
        """Choose among the lone nodes. A collective may just have exceeded its `timeout`."""
        if timeout:
            # gloo keeps the time itself, and so does NCCL without hooks. Ours has begun later.
            nodes = [node for node, since in self._alone_since.items() if now > since + timeout / 2]
        else:
            nodes = self._overdue(now)
        if nodes and self._may_help(nodes):
            return nodes
        # A mount that never returns must not keep the job from its halt and its requeue.
        return self._overdue(now - self._job.checkpoint_settings.timeout_seconds)

    def _overdue(self, at: float) -> list[int]:
        storage = self._job.storage
        moved_at = max(self._moved_at, storage.moved_at, self._job.planned_at)
        return [
            node
            for node, since in self._alone_since.items()
            if at >= max(since, moved_at) + storage.nodes[node].report.timeout_seconds
        ]

    def _may_help(self, nodes: Collection[int]) -> bool:
        """Return whether the job can spare these nodes, and has not just tried that with others."""
        errors = (attempt.error for attempt in self._policy.record.attempts[-1:])
        has_tried = any(error.kind is ErrorKind.STORAGE and error.devices for error in errors)
        if has_tried and not self._job.has_trained:
            return False
        gpus = {device for device in self._job.members.devices if device.node in nodes}
        return can_spare(self._job, self._job.situation(), gpus)

    def _replace(self, nodes: Sequence[int], now: float) -> list[Effect]:
        job = self._job
        reason = (
            f"the storage of {self._names(nodes)} alone has held up the training for the "
            f"collective timeout, in a wait for {job.storage.nodes[nodes[0]].report.what}"
        )
        devices = tuple(sorted(it for it in job.members.devices if it.node in nodes))
        self._policy.ban_for_storage(Error(ErrorKind.STORAGE, reason, now, devices=devices))
        stored = self._policy.store()
        return stored if job.stops_at_once else stored + job.stop_ranks(reason, now, urgent=True)

    def _note(self, now: float) -> list[Effect]:
        waits = self._job.storage.nodes
        nodes = sorted(node for node, wait in waits.items() if now >= wait.since + NOTED_SECONDS)
        if nodes == self._noted or (nodes and now < self._noted_at + NOTED_SECONDS):
            return []
        if not self._noted:
            self._began_at = min(waits[node].since for node in nodes)
        self._noted = nodes
        self._noted_at = now
        # Plans avoid idle nodes whose storage hangs.
        self._job.members.reconsider()
        if not nodes:
            return [StorageAnswersEntry(seconds=round(now - self._began_at, 1))]
        first = max((waits[node].report for node in nodes), key=lambda report: bool(report.held))
        waiter = first.held[0].device if first.held else f"node{first.node}"
        reason = f"Storage hangs on {self._names(nodes)}, where {waiter} waits for {first.what}"
        return [StorageHangsEntry(nodes=nodes, reason=reason)]

    def _names(self, nodes: Sequence[int]) -> str:
        agents = self._job.members.agents

        def name(node: int) -> str:
            host = agents[node].host if node in agents else ""
            return f"node{node} ({host})" if host else f"node{node}"

        return ", ".join(few(nodes, name))
