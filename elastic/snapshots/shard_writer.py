"""Writes the shards that an agent holds to disk."""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import suppress

from everstep.elastic.checkpoint.paths import path_of
from everstep.elastic.linux.threads import start_thread
from everstep.elastic.protocol.messages import (
    SnapshotWritten,
    WriteSnapshot,
)
from everstep.elastic.protocol.snapshots import SnapshotId
from everstep.elastic.snapshots import files
from everstep.elastic.snapshots.checksums import (
    Damaged,
)
from everstep.elastic.snapshots.shard_memory import Shard


class ShardWriter:
    """The writer of `node`. It gets shards from `find`, and hands damaged ones to `drop`.

    `find` raises FileNotFoundError for a shard that the node does not hold.
    """

    def __init__(
        self,
        node: int,
        token: str,
        find: Callable[[SnapshotId, int], Shard],
        drop: Callable[[SnapshotId, int, Shard], None],
    ) -> None:
        self._node = node
        self._token = token
        self._find = find
        self._drop = drop
        self._writing = threading.Lock()

    def write(self, order: WriteSnapshot) -> SnapshotWritten:
        """Write the shards that `order` gives to this node, which may take long."""
        problems: dict[int, str] = {}

        def write(rank: int) -> None:
            try:
                self._write(order, rank)
            except Exception as error:
                problems[rank] = (
                    f"the snapshot of rank {rank} was not written to {order.folder}: {error}"
                )

        ranks = {rank for rank, node in enumerate(order.writers) if node == self._node}
        # Two snapshots that share the storage's bandwidth may both be incomplete at a kill.
        with self._writing:
            copies = {rank for rank in ranks if self._is_copy(order.snapshot, rank)}
            # Backups come last, because the nodes of their ranks may have written them by then.
            for some in (ranks - copies, copies):
                # Parallel file systems need several streams to reach their full bandwidth.
                for thread in [start_thread("snapshots", write, rank) for rank in some]:
                    thread.join()
        problem = problems[min(problems)] if problems else ""
        return SnapshotWritten(self._node, order.snapshot, problem)

    def _is_copy(self, snapshot: SnapshotId, rank: int) -> bool:
        with suppress(FileNotFoundError):
            return self._find(snapshot, rank).is_copy
        return False

    def _write(self, order: WriteSnapshot, rank: int) -> None:
        shard = self._find(order.snapshot, rank)
        path = path_of(order.folder, files.shard_name(rank, len(order.writers), self._token))
        with shard.memory.being_saved:
            if path.exists():
                return
            # A rank that is still training may have taken the buffer back in the meantime.
            self._find(order.snapshot, rank)
            try:
                files.write_shard(path, shard.checksums, shard.index, shard.memory.view)
            except Damaged:
                self._drop(order.snapshot, rank, shard)
                raise
