"""Snapshots that the agents write to disk because no ranks can run to save a checkpoint.

This module is pure. Each rank's shard is written by one of the nodes that hold a copy of it. If
that node is lost or its copy is damaged, the request is sent again to the remaining nodes with a
copy. The retry waits until all other nodes have answered, because their answers could otherwise be
mistaken for answers to the retry. If the storage fails, the same nodes try again with backoff.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping, Sequence

from everstep.elastic.controller.base.events import Effect, Send, SnapshotsFound
from everstep.elastic.planning.restore_points import RestorePoint
from everstep.elastic.protocol.journal.checkpoints import (
    SnapshotNotWrittenEntry,
    SnapshotWrittenEntry,
)
from everstep.elastic.protocol.messages import SnapshotWritten, WriteSnapshot
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.protocol.snapshots import NO_NODE, SnapshotId
from everstep.health.formatting import duration

SHORTEST_PAUSE_SECONDS = 1.0
LONGEST_PAUSE_SECONDS = 30.0


class SnapshotWrites:
    """A tracker of the agents' writes of in-memory snapshots to the directory `save`.

    A job waits `timeout_seconds` for a snapshot to be written, counting all attempts. `written` has
    the snapshots that were written completely, and `problem` says why the last write failed.
    """

    def __init__(self, save: str, timeout_seconds: float, plans: Mapping[int, Plan]) -> None:
        self._plans = plans
        self.written: set[SnapshotId] = set()
        self._deleted: set[SnapshotId] = set()
        self.problem = ""
        self._save = save
        self._timeout_seconds = timeout_seconds
        self._order: WriteSnapshot | None = None
        self._awaited: set[int] = set()
        self._holding: Mapping[int, int] = {}
        self._deadline = 0.0
        self._first_tried: dict[SnapshotId, float] = {}
        self._failed: WriteSnapshot | None = None
        self._retry_at = 0.0

    @property
    def is_under_way(self) -> bool:
        """Whether agents are writing a snapshot to disk."""
        return self._order is not None

    def states(self) -> list[RestorePoint]:
        """Return the snapshots on disk as training states that ranks can load."""
        return [
            RestorePoint(saved.step, saved, folder=saved.folder_in(self._save))
            for saved in self.written - self._deleted
        ]

    def forget_deleted(self, found: SnapshotsFound) -> None:
        """Forget the snapshots that rank 0 deleted when it had completed a later checkpoint."""
        left = {it.snapshot for it in found.shards}
        # A rollback may have moved that checkpoint aside, after it wrote a snapshot in its place.
        newest = max((*found.checkpoints, *(it.step for it in left)), default=-1)
        self._deleted = {it for it in self.written - left if it.step <= newest}

    def will_retry(self, state: RestorePoint, now: float) -> bool:
        """Return whether a snapshot that could not be written is still worth waiting for."""
        assert state.snapshot is not None
        return now < self._first_tried.get(state.snapshot, now) + self._timeout_seconds

    def begin(self, state: RestorePoint, now: float) -> list[Effect]:
        """Tell the nodes' agents to write an in-memory snapshot to disk.

        Nothing happens if the same nodes have only just failed to write it.
        """
        assert state.snapshot is not None
        writers = self._writers(state.snapshot, state.holders)
        order = WriteSnapshot(state.snapshot, writers, state.snapshot.folder_in(self._save))
        if order == self._failed and now < self._retry_at:
            return []
        self._first_tried.setdefault(state.snapshot, now)
        self._order = order
        self._awaited = set(writers) - {NO_NODE}
        self.problem = ""
        self._deadline = now + self._timeout_seconds
        return [Send(order)] if self._awaited else self.check(self._holding, now)

    def _writers(self, snapshot: SnapshotId, holders: Sequence[Collection[int]]) -> tuple[int, ...]:
        """Choose a node for each shard. Its own may have begun to write it after SIGTERM."""
        plan = self._plans.get(snapshot.generation)
        if plan is not None and not any(NO_NODE in nodes for nodes in holders):
            own = {plan.megatron_rank(place): it.device.node for place, it in plan.whole_placement}
            if all(own.get(rank) in nodes for rank, nodes in enumerate(holders)):
                return tuple(own[rank] for rank in range(len(holders)))
        writers = []
        load = Counter[int]()
        for nodes in holders:
            writers.append(NO_NODE if NO_NODE in nodes else min(nodes, key=load.__getitem__))
            load[writers[-1]] += 1
        return tuple(writers)

    def record(self, answer: SnapshotWritten) -> None:
        """Record that an agent has written its shards or failed to."""
        if self._order and self._order.snapshot == answer.snapshot and answer.node in self._awaited:
            self._awaited.remove(answer.node)
            if answer.problem:
                self.problem = f"node{answer.node}: {answer.problem}"

    def check(self, holding: Mapping[int, int], now: float) -> list[Effect]:
        """Record the result of writing a snapshot to disk, once no agent is still writing.

        `holding` has the life number of each agent that has listed its snapshots. An agent that has
        registered again since the last call knows nothing of the order.
        """
        order = self._order
        before = self._holding
        self._holding = holding
        if order is None:
            return []
        if lost := {node for node in self._awaited if holding.get(node) != before[node]}:
            self._awaited -= lost
            self.problem = f"node{min(lost)} was lost before it had written its shards"
        if self._awaited and now < self._deadline:
            return []
        if self._awaited:
            waited = duration(self._timeout_seconds)
            self.problem = f"node{min(self._awaited)} has not written its shards after {waited}"
        self._order = None
        generation, step = order.snapshot
        folder = order.folder
        if self.problem:
            tried = now - self._first_tried[order.snapshot]
            pause = min(max(tried, SHORTEST_PAUSE_SECONDS), LONGEST_PAUSE_SECONDS)
            self._failed = order
            self._retry_at = now + pause
            return [
                SnapshotNotWrittenEntry(
                    generation=generation, step=step, folder=folder, reason=self.problem
                )
            ]
        self.written.add(order.snapshot)
        self._deleted.discard(order.snapshot)
        return [SnapshotWrittenEntry(generation=generation, step=step, folder=folder)]
