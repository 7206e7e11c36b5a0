"""Loads weights and optimizer state from a checkpoint, while the ranks that do not read wait.

The controller's plan says which workers read the checkpoint. With the distributed optimizer, all of
them do. Each reads its whole state directly into its buffers, in a thread, because storage may
answer late or never. Meanwhile all ranks repeat a small all-reduce, so that no single wait is long
and slow storage is not mistaken for a hang. The other workers then receive their state from the
readers (`trainer.own_loop.step.resharding`).

In the last all-reduce, each reader adds a digest of what it has read. The sum must equal the digest
of the saved weights. The checkpoint's checksums show that each chunk is intact, and the digest
shows that each chunk was loaded into the right position.

A rank that finds the checkpoint damaged rejects it, and reports any other failure as unreadable, so
that the controller tries it again. The other ranks need not be told, because they wait for that
rank until the controller reconfigures the job.

A checkpoint on a node's local disk is served by that node's agent. If the agent dies, the disk may
be intact, so this counts as a lost peer and not as a bad checkpoint. The next plan has the address
of the restarted agent. If the addresses in that plan are unchanged, the agents are unreachable and
the checkpoint counts as unreadable.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field

import torch
import torch.distributed as dist

from everstep.elastic.checkpoint.folder import Checkpoint, folders, join, read_manifest
from everstep.elastic.checkpoint.manifest import (
    DamagedCheckpoint,
    Manifest,
    TensorRecord,
    differences,
)
from everstep.elastic.checkpoint.node_local import CheckpointSource
from everstep.elastic.checkpoint.retries import StorageUnreadable
from everstep.elastic.checkpoint.served_files import served_checkpoint
from everstep.elastic.protocol.frozen_plan import OwnLoopPlan
from everstep.health.formatting import duration
from everstep.ntp.layout.groups import Coordinate
from everstep.ntp.uneven.comm.process_groups import ProcessGroups
from everstep.trainer.own_loop.step.shard_state import ShardState
from everstep.trainer.own_loop.step.weights_digest import WeightsDigest
from everstep.trainer.own_loop.weights.chunk_file import held_chunks, read_chunks
from everstep.trainer.own_loop.worker.trainable import CheckpointUnusable

ROUND_SECONDS = 1.0
"""The longest wait between the all-reduces that check whether a checkpoint has been read."""
NAMED = 10
"""The most parameters that an error lists if the checkpoint does not match the model."""

_Read = Callable[[Callable[[], None]], int]
"""A function that reads weights, calls its argument on progress, and returns a digest."""


@dataclass(frozen=True, slots=True)
class Restoring:
    """Loads a worker's weights and optimizer state from the checkpoints at the path `location`."""

    groups: ProcessGroups
    location: str
    tensors: Sequence[TensorRecord]
    """The parameters of the job's model."""
    silence_seconds: float
    """The time without any data from storage after which a checkpoint counts as unreadable."""
    device: torch.device
    token: str
    """The job's authentication token, for files that agents serve."""
    lost: set[tuple[CheckpointSource, ...]] = field(default_factory=set)
    """The checkpoint sources of earlier attempts that failed because a serving agent was lost."""

    def read(
        self,
        plan: OwnLoopPlan,
        place: Coordinate,
        states: Sequence[ShardState],
        experts: Sequence[ShardState] = (),
    ) -> Manifest | None:
        """Load the checkpoint that `plan` names, and wait until all ranks have finished.

        `states` are filled only on the workers that the plan chose as readers, and `experts` only
        in the first EP group. Returns the checkpoint's manifest, or None if this worker read
        nothing.

        Every rank that takes part in resharding must call this. Raises CheckpointUnusable,
        StorageUnreadable, or RuntimeError if a peer or a node that serves the checkpoint is lost.
        The contents of `states` are then undefined.
        """
        reading = None
        states = states if plan.reads(place) else ()
        experts = experts if plan.experts and plan.experts.is_first(place.slot_ref) else ()
        if states or experts:
            reading = _Reading(self, plan, place, states, experts)
            reading.start()
        try:
            digest = self._await_readers(reading)
        finally:
            if reading is not None:
                reading.abandoned = True
        manifest = reading.manifest if reading is not None else None
        saved = manifest.weights_digest if manifest is not None else None
        if saved is not None and saved != digest:
            raise CheckpointUnusable(
                f"the loaded weights have the digest {digest}, but the saved weights had {saved}"
            )
        return manifest

    def read_initial(self, plan: OwnLoopPlan, place: Coordinate, read: _Read) -> None:
        """Load the weights of `checkpoint.initial` by calling `read`, and wait for all ranks.

        Raises ValueError on failure, because there is no older checkpoint to fall back to.
        """
        reading = _InitialReading(self, plan, place, read)
        reading.start()
        try:
            total = self._await_readers(reading)
        except (CheckpointUnusable, StorageUnreadable) as error:
            raise ValueError(str(error)) from None
        finally:
            reading.abandoned = True
        if int(total, 16) != reading.digest * self.groups.reshard_group.size():
            raise ValueError(
                "checkpoint.initial: The nodes found different weights. Set it to the directory of "
                "one checkpoint."
            )

    def _await_readers(self, reading: _Reading | None) -> str:
        """Wait until all ranks have finished reading, and return the sum of their digests."""
        while True:
            unfinished = reading is not None and not self._wait(reading)
            digest = reading.digest if reading is not None else 0
            tally = torch.tensor([unfinished, digest], dtype=torch.int64, device=self.device)
            dist.all_reduce(tally, group=self.groups.reshard_group)
            left, total = self.groups.reshard_group.read_together(tally).tolist()
            if not left:
                return f"{total % 2**64:016x}"

    def _wait(self, reading: _Reading) -> bool:
        """Wait up to `ROUND_SECONDS`, and return whether this rank has finished reading.

        Raises the errors of `read`.
        """
        # Count this as waiting, as for a peer, so that this rank is not blamed for slow storage.
        self.groups.observer.wait(time.monotonic())
        try:
            done = reading.done.wait(ROUND_SECONDS)
        finally:
            self.groups.observer.resume(time.monotonic())
        if reading.problem is not None:
            raise reading.problem
        if not done and time.monotonic() - reading.advanced_at > self.silence_seconds:
            raise StorageUnreadable(
                f"no data arrived from {reading.source} for {duration(self.silence_seconds)} "
                "(health.progress_initial_seconds)"
            )
        return done


class _Abandoned(Exception):
    """Raised to end a background checkpoint read that the training thread no longer waits for."""


class _Reading(threading.Thread):
    """The thread that loads this rank's dense `states` and its `experts` from a checkpoint.

    The event `done` is set when the thread ends, even if it failed. `problem` is then the
    exception to raise. `digest` is this rank's term, a signed integer, of the checksum of the
    loaded weights. It is computed only if the manifest has such a checksum. `source` names the
    storage in messages.
    """

    def __init__(
        self,
        job: Restoring,
        plan: OwnLoopPlan,
        place: Coordinate,
        states: Sequence[ShardState],
        experts: Sequence[ShardState] = (),
    ) -> None:
        super().__init__(name="restore", daemon=True)
        self.done = threading.Event()
        self.problem: Exception | None = None
        self.manifest: Manifest | None = None
        self.digest = 0
        self.advanced_at = time.monotonic()
        self.abandoned = False
        self._job = job
        self.source = "the nodes' disks" if plan.sources else job.location
        self._plan = plan
        self._place = place
        self._states, self._experts = states, experts

    def run(self) -> None:
        """Read the state, and record any exception, as storage backends raise their own types."""
        try:
            self._read()
        except _Abandoned:
            pass
        except Exception as error:
            sources, lost = self._plan.sources, self._job.lost
            reason = f"{type(error).__name__}: {error}"
            if isinstance(error, ConnectionError) and sources and sources not in lost:
                lost.add(sources)
                self.problem = dist.DistNetworkError(reason)
            elif isinstance(error, DamagedCheckpoint | FileNotFoundError) and self._is_mounted():
                self.problem = CheckpointUnusable(reason)
            else:
                self.problem = StorageUnreadable(reason)
        finally:
            self.done.set()

    def _is_mounted(self) -> bool:
        """Return whether the storage shows any checkpoint. If not, a missing file is no proof."""
        with suppress(Exception):
            return bool(self._plan.sources or folders(self._job.location))
        return False

    def _read(self) -> None:
        job = self._job
        checkpoint = self._open()
        folder, manifest = checkpoint.folder, checkpoint.manifest
        if unlike := differences(manifest.tensors, job.tensors):
            more = f"; and {len(unlike) - NAMED} more" if len(unlike) > NAMED else ""
            raise ValueError(
                f"{folder} belongs to a different model: {'; '.join(unlike[:NAMED])}{more}"
            )
        if manifest.position not in (None, self._plan.first_sample):
            raise ValueError(
                f"{folder} resumes at sample {manifest.position}, but this run expects sample "
                f"{self._plan.first_sample}"
            )
        self._advance()
        chunks = [
            chunk
            for state in (*self._states, *self._experts)
            for chunk in held_chunks(state.shards, state.persistent)
        ]
        read_chunks(checkpoint, chunks, self._advance)
        if manifest.weights_digest is not None:
            total = self._counted_digest() % 2**64
            self.digest = total - 2**64 if total >= 2**63 else total
        self.manifest = manifest

    def _counted_digest(self) -> int:
        """Return this rank's term of the checksum of all loaded weights.

        Each weight must be included by exactly one rank. An optimizer shard is included by its
        owner. Without the distributed optimizer, the first replica includes all sharded tensors.
        Replicated tensors are included by the first TP rank of the first replica.
        """
        plan, place = self._plan, self._place
        first = plan.layout.replicas[0]
        owners = [holders[0] for holders in plan.holders] or [first.replica]
        total, replicated = sum(WeightsDigest(state).parts()[0] for state in self._experts), 0
        for state in self._states:
            own, replicated = WeightsDigest(state).parts()
            total += own if place.replica in owners else 0
        return total + (replicated if place.slot_ref == (first.replica, first.active[0]) else 0)

    def _open(self) -> Checkpoint:
        """Open the checkpoint that the controller chose, on node-local disks or shared storage."""
        job, plan = self._job, self._plan
        assert plan.checkpoint is not None
        if plan.sources:
            return served_checkpoint(plan.checkpoint, plan.sources, job.silence_seconds, job.token)
        folder = join(job.location, plan.checkpoint.folder)
        return Checkpoint(job.location, read_manifest(folder))

    def _advance(self) -> None:
        self.advanced_at = time.monotonic()
        if self.abandoned:
            raise _Abandoned


class _InitialReading(_Reading):
    """The thread that reads the weights that checkpoint.initial names."""

    def __init__(self, job: Restoring, plan: OwnLoopPlan, place: Coordinate, read: _Read) -> None:
        super().__init__(job, plan, place, ())
        self.source, self._read_initial = "checkpoint.initial", read

    def _read(self) -> None:
        self.digest = self._read_initial(self._advance)
