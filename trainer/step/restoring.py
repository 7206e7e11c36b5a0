"""Reads a slot's state from a checkpoint, while all other ranks wait.

Workers to which the plan moves nothing read all that they hold, straight into its place; with the
distributed optimizer, all workers do. Each reads in a thread, as storage may answer late or never,
and meanwhile meets all ranks again and again in a small all-reduce. So no wait lasts as long as the
reading does, and a worker whose storage is slow is not taken for one that hangs. Once all have
read, the others get their state by the plan's moves, as newcomers do (`trainer.step.resharding`).

With its last round a reader also gives the digest of what it read. The sum must be the digest of
the weights that were saved: checksums show that each region is what was written, and this shows
that each is in its place.

A checkpoint that cannot be used is refused by the rank that finds out. The others wait for it until
the controller announces the next generation, so they need not know.

An agent that serves a part of a checkpoint may end, while its disk is intact. That is a lost peer.
The next life of the agent has another address, which the next plan names. If that plan names the
same ones again, they are out of reach, and the checkpoint is refused.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

import torch
import torch.distributed as dist

from everstep.elastic.checkpoint.folder import Checkpoint, join, read_manifest
from everstep.elastic.checkpoint.manifest import (
    DamagedCheckpoint,
    Manifest,
    TensorRecord,
    differences,
)
from everstep.elastic.checkpoint.node_local import CheckpointSource
from everstep.elastic.checkpoint.served_files import served_checkpoint
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.worker.trainable import CheckpointUnusable
from everstep.health.formatting import duration
from everstep.ntp.comm.process_groups import ProcessGroups
from everstep.ntp.layout.groups import Coordinate
from everstep.trainer.checkpoint.chunk_file import held_chunks, read_chunks
from everstep.trainer.step.shard_state import ShardState
from everstep.trainer.step.weights_digest import WeightsDigest

ROUND_SECONDS = 1.0
"""How long ranks wait at most, in one round, for those that still read."""
NAMED = 10
"""Parameters that are named where those of the model are not those of the checkpoint."""

_Read = Callable[[Callable[[], None]], int]
"""Reads, calls its argument as it advances, and returns a digest."""


@dataclass(frozen=True, slots=True)
class Restoring:
    """Reads the checkpoints of a job, which has the parameters `tensors`, at `location`.

    A checkpoint whose storage gives nothing for `silence_seconds` is refused. `token` is that of
    the job, for files that agents serve. `lost` has the sources of earlier plans of which an agent
    was lost.
    """

    groups: ProcessGroups
    location: str
    tensors: Sequence[TensorRecord]
    silence_seconds: float
    device: torch.device
    token: str
    lost: set[tuple[CheckpointSource, ...]] = field(default_factory=set)

    def read(
        self,
        plan: Plan,
        place: Coordinate,
        states: Sequence[ShardState],
        experts: Sequence[ShardState] = (),
    ) -> Manifest | None:
        """Fill `states`, those of `place`, if this worker is to read; return when all have read.

        The first team reads its `experts`. Returns the manifest, if this worker has read it.

        Every rank of the meeting group calls this. Raises CheckpointUnusable, and RuntimeError when
        a peer, or an agent that serves files, is lost; `states` are then undefined.
        """
        reading = None
        states = states if plan.reads(place) else ()
        experts = experts if plan.experts and plan.experts.is_first(place.slot_ref) else ()
        if states or experts:
            reading = _Reading(self, plan, place, states, experts)
            reading.start()
        try:
            digest = self._meet(reading)
        finally:
            if reading is not None:
                reading.abandoned = True
        manifest = reading.manifest if reading is not None else None
        saved = manifest.weights_digest if manifest is not None else None
        if saved is not None and saved != digest:
            raise CheckpointUnusable(
                f"the weights that were read have the digest {digest}, and those that were saved "
                f"had {saved}"
            )
        return manifest

    def read_initial(self, plan: Plan, place: Coordinate, read: _Read) -> None:
        """Have every rank `read` the initial weights; return when all have. Raises ValueError, as
        there is nothing older to go back to."""
        reading = _InitialReading(self, plan, place, read)
        reading.start()
        try:
            total = self._meet(reading)
        except CheckpointUnusable as error:
            raise ValueError(str(error)) from None
        finally:
            reading.abandoned = True
        if int(total, 16) != reading.digest * self.groups.meeting.size():
            raise ValueError(
                "checkpoint.initial differs between nodes; name one checkpoint's folder"
            )

    def _meet(self, reading: _Reading | None) -> str:
        """Wait until nobody reads any more; returns the digest of all that was read."""
        while True:
            unfinished = reading is not None and not self._wait(reading)
            digest = reading.digest if reading is not None else 0
            tally = torch.tensor([unfinished, digest], dtype=torch.int64, device=self.device)
            dist.all_reduce(tally, group=self.groups.meeting)
            left, total = self.groups.meeting.read_together(tally).tolist()
            if not left:
                return f"{total % 2**64:016x}"

    def _wait(self, reading: _Reading) -> bool:
        """Whether the reading ends within this round. Raises CheckpointUnusable if it failed, and
        DistNetworkError if an agent was lost."""
        # As for other ranks: it is not this one that is slow.
        self.groups.observer.wait(time.monotonic())
        try:
            done = reading.done.wait(ROUND_SECONDS)
        finally:
            self.groups.observer.resume(time.monotonic())
        if reading.lost_agent is not None:
            raise dist.DistNetworkError(reading.lost_agent)
        if reading.problem is not None:
            raise CheckpointUnusable(reading.problem)
        if not done and time.monotonic() - reading.advanced_at > self.silence_seconds:
            raise CheckpointUnusable(
                f"{reading.source} gave nothing for {duration(self.silence_seconds)} "
                "(health.progress_initial_seconds)"
            )
        return done


class _Abandoned(Exception):
    """Nobody waits for this reading any more."""


class _Reading(threading.Thread):
    """Reads all that `states` and `experts` hold; `done` is set at the end, also where it has a
    `problem` or a `lost_agent`.

    `digest` is what they add to that of the model, as a signed number, if the manifest has one.
    `source` says where the checkpoint is.
    """

    def __init__(
        self,
        job: Restoring,
        plan: Plan,
        place: Coordinate,
        states: Sequence[ShardState],
        experts: Sequence[ShardState] = (),
    ) -> None:
        super().__init__(name="restore", daemon=True)
        self.done = threading.Event()
        self.problem: str | None = None
        self.lost_agent: str | None = None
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
        """Read, and keep what went wrong: the libraries behind a URL raise errors of their own."""
        try:
            self._read()
        except _Abandoned:
            pass
        except Exception as error:
            sources, lost = self._plan.sources, self._job.lost
            reason = f"{type(error).__name__}: {error}"
            if isinstance(error, ConnectionError) and sources and sources not in lost:
                lost.add(sources)
                self.lost_agent = reason
            else:
                self.problem = reason
        finally:
            self.done.set()

    def _read(self) -> None:
        job = self._job
        checkpoint = self._open()
        folder, manifest = checkpoint.folder, checkpoint.manifest
        if unlike := differences(manifest.tensors, job.tensors):
            more = f"; and {len(unlike) - NAMED} more" if len(unlike) > NAMED else ""
            raise DamagedCheckpoint(
                f"{folder} is of another model: {'; '.join(unlike[:NAMED])}{more}"
            )
        if manifest.position not in (None, self._plan.first_sample):
            raise DamagedCheckpoint(
                f"{folder} goes on with sample {manifest.position}, and the plan with "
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
        """The digest of what no other rank counts: the optimizer shard that this replica owns, or
        all of the first replica's tensors, and replicated tensors in the first slot of all."""
        plan, place = self._plan, self._place
        first = plan.layout.replicas[0]
        owners = [each[0] for each in plan.holders] or [first.replica]
        total, replicated = sum(WeightsDigest(each).parts()[0] for each in self._experts), 0
        for state in self._states:
            own, replicated = WeightsDigest(state).parts()
            total += own if place.replica in owners else 0
        return total + (replicated if place.slot_ref == (first.replica, first.active[0]) else 0)

    def _open(self) -> Checkpoint:
        """The checkpoint of the plan, wherever it is."""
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
    """Reads what checkpoint.initial names."""

    def __init__(self, job: Restoring, plan: Plan, place: Coordinate, read: _Read) -> None:
        super().__init__(job, plan, place, ())
        self.source, self._read_initial = "checkpoint.initial", read

    def _read(self) -> None:
        self.digest = self._read_initial(self._advance)
