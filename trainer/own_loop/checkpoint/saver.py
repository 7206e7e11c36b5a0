"""Saves one worker's checkpoint shards asynchronously, while training continues.

Three background threads do the work:

- One copies the training state into a staging buffer in host memory. The state changes only in the
  next optimizer step, so the copy overlaps with the forward and backward passes. The training
  thread itself does any copying that has not started by then.
- One sends requests to the process that writes the files (`trainer.own_loop.checkpoint.writer`),
  and reports the results. Training therefore waits only for a copy in memory, whatever happens to
  that process or the storage.
- One finalizes checkpoints.

The buffer is allocated in the second step after the parallel layout changes, because the first step
ends a recovery and must be fast.

With node-local checkpoints, each shard is written to the node's disk first, and copied from there
to shared storage when a shared checkpoint is due. If the local disk fails or loses the shard,
shared storage still gets it. The node-local checkpoint is finalized without waiting for shared
storage. The next save does wait, because the writer needs the buffer until it has copied the shard.

Saves are numbered, and canceling a save also cancels all earlier ones. The copying thread and the
writer check for a cancellation between pieces of their work.
"""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from queue import SimpleQueue

import torch

from everstep.elastic.checkpoint.folder import join
from everstep.elastic.checkpoint.manifest import CheckpointId, Manifest, Tier
from everstep.elastic.checkpoint.node_directory import finalize_local_checkpoint, node_folder
from everstep.elastic.faults.schema import Fault, SaveMoment
from everstep.elastic.protocol.messages import (
    Finalize,
    Finalized,
    SaveFailed,
    SaveReport,
    ShardWritten,
)
from everstep.elastic.protocol.topology import Member
from everstep.elastic.protocol.updates import Update
from everstep.ntp.layout.geometry import ParallelLayout
from everstep.ntp.layout.groups import Coordinate
from everstep.trainer.own_loop.checkpoint.faults import SaveFaults
from everstep.trainer.own_loop.checkpoint.saved_job import SavedJob, SlotState
from everstep.trainer.own_loop.checkpoint.staging import Staging, drop_up_to
from everstep.trainer.own_loop.checkpoint.writer import (
    CopyShard,
    NotWritten,
    WriteManifest,
    Writer,
    WriteShard,
    Written,
    not_written,
)
from everstep.trainer.own_loop.config.updated import sources_of, with_update

SHARED = frozenset({Tier.SHARED})


@dataclass(slots=True)
class _Save:
    """A checkpoint save in progress.

    `tiers` says whether it goes to the node's disk, shared storage or both. `stall_seconds` is how
    long it has blocked training. On a GPU, the copy to host memory waits for the CUDA event
    `after`.
    """

    checkpoint: CheckpointId
    tiers: frozenset[Tier]
    number: int
    after: torch.cuda.Event | None
    copied_at: float = 0.0
    stall_seconds: float = 0.0
    problem: str | None = None


class _Tasks:
    """A queue of tasks that a dedicated thread runs in order."""

    def __init__(self, name: str) -> None:
        self._waiting: deque[Callable[[], None]] = deque()
        self._added: SimpleQueue[None] = SimpleQueue()
        # Held while tasks are running.
        self._turn = threading.Lock()
        threading.Thread(target=self._work, name=name, daemon=True).start()

    def put(self, task: Callable[[], None]) -> None:
        """Queue a task for the background thread."""
        self._waiting.append(task)
        self._added.put(None)

    def finish(self) -> None:
        """Return once all tasks are done.

        The caller runs the tasks that the thread has not started, because on busy cores the thread
        may wait far longer to be scheduled than the tasks take.
        """
        with self._turn:
            while self._waiting:
                self._waiting.popleft()()

    def _work(self) -> None:
        while True:
            self._added.get()
            self.finish()


class Saver:
    """Saves one worker's checkpoint shards asynchronously.

    `member` identifies the worker, and the callback `report` receives the result of each save. Only
    the training thread may call the methods, except for `finalize`.
    """

    def __init__(
        self,
        job: SavedJob,
        writer: Writer,
        member: Member,
        report: Callable[[SaveReport], None],
        faults: SaveFaults | None = None,
    ) -> None:
        self._job = job
        self._writer = writer
        self._member = member
        self._report = report
        self._faults = faults
        checkpoints = job.config.checkpoint
        self._locations = {Tier.SHARED: checkpoints.location}
        if checkpoints.local.directory is not None:
            node = node_folder(member.device.node)
            self._locations[Tier.LOCAL] = join(checkpoints.local.directory, node)
        self._timeout_seconds = checkpoints.timeout_seconds
        self._copies = _Tasks("checkpoint-copy")
        self._orders = _Tasks("checkpoint-order")
        self._finalizes = _Tasks("checkpoint-seal")
        # Held while a piece of the state is being copied.
        self._copying = threading.Lock()
        # Held from the first copy into the memory until the writer has read it.
        self._memory_in_use = threading.Lock()
        self._staging: Staging | None = None
        self._problem: str | None = None
        self._is_prepared = False
        self._newest: _Save | None = None
        self._number = self._dropped = 0
        self._begun = self._ended = 0

    @property
    def is_busy(self) -> bool:
        """Whether the checkpoint writer process is still occupied with an earlier save."""
        return self._begun > self._ended

    def prepare(
        self, layout: ParallelLayout, place: Coordinate, states: Sequence[SlotState]
    ) -> None:
        """Start to allocate the staging buffer for saving this rank's training `states`.

        `place` is the rank's position in the parallel `layout`. Further calls do nothing until
        `drop` is called.
        """
        if not self._is_prepared:
            self._is_prepared = True
            self._number += 1
            self._copies.put(partial(self._prepare, layout, place, states, self._number))

    def save(self, checkpoint: CheckpointId, tiers: frozenset[Tier] = SHARED) -> None:
        """Start to copy this rank's training state and write it to the storage `tiers`.

        The state must not change until `wait_for_copy` has returned.
        """
        began = time.perf_counter()
        self._number += 1
        self._begun += 1
        on_gpu = torch.cuda.is_initialized()
        after = torch.cuda.current_stream().record_event() if on_gpu else None
        self._newest = save = _Save(checkpoint, tiers, self._number, after)
        self._copies.put(partial(self._copy, save))
        self._inject_fault(checkpoint, SaveMoment.STAGING)
        save.stall_seconds = time.perf_counter() - began

    def wait_for_copy(self) -> None:
        """Wait until the last save has copied the state, so that the state may change."""
        save, self._newest = self._newest, None
        if save is not None:
            began = time.perf_counter()
            self._copies.finish()
            save.stall_seconds += time.perf_counter() - began

    def drop(self) -> None:
        """Cancel any checkpoint save in progress, so that the training state may change.

        The staging buffer must be set up again with `prepare` before the next save.
        """
        self._newest, self._is_prepared = None, False
        with self._copying:
            self._dropped = self._number
            if self._staging is not None:
                self._staging.forget_state()
        drop_up_to(self._writer.memory, self._number)

    def finalize(
        self,
        layout: ParallelLayout,
        finalize: Finalize,
        loss_scale: tuple[int | float, ...] | None = None,
        update: Update | None = None,
    ) -> None:
        """Start to write the manifest file that completes a checkpoint. Any thread may call this.

        `layout` is the parallel layout at which the checkpoint was saved. If `everstep update` has
        changed the job (`update`), the manifest records the changed training stages.
        """
        sources = {**self._job.sources, **sources_of(update)}
        job = replace(self._job, config=with_update(self._job.config, update), sources=sources)
        manifest = partial(job.manifest, layout, finalize, loss_scale)
        if finalize.tier is Tier.SHARED:
            self._orders.put(partial(self._finalize, manifest, finalize, self._number))
        else:
            self._finalizes.put(partial(self._finalize_part, manifest, finalize, self._number))

    # These methods run in the copy thread.

    def _prepare(
        self,
        layout: ParallelLayout,
        place: Coordinate,
        states: Sequence[SlotState],
        number: int,
    ) -> None:
        with self._memory_in_use:
            if number <= self._dropped:
                return
            if self._staging is not None:
                self._staging.close()
            self._staging, self._problem = None, None
            try:
                staging = Staging(self._writer.memory, *self._job.shard_of(layout, place, states))
            except Exception as error:
                self._problem = f"the state cannot be copied to host memory: {error}"
                return
            with self._copying:
                self._staging = staging
                if number <= self._dropped:
                    staging.forget_state()

    def _copy(self, save: _Save) -> None:
        self._memory_in_use.acquire()
        try:
            save.problem = self._problem
            if self._staging is None:
                return
            for part in self._staging.parts:
                with self._copying:
                    if save.number <= self._dropped:
                        return
                    self._staging.copy(part, save.after)
        except Exception as error:
            save.problem = f"the state cannot be copied to host memory: {error}"
        finally:
            save.copied_at = time.monotonic()
            self._orders.put(partial(self._write, save))

    # These methods run in the order thread.

    def _write(self, save: _Save) -> None:
        tiers = [tier for tier in Tier if tier in save.tiers | self._locations.keys() - SHARED]
        written: Written | None = None
        for tier in tiers:
            result: Written | NotWritten = NotWritten(save.problem or "the save was canceled")
            if save.problem is None and save.number > self._dropped:
                result = self._write_for(tier, save, written)
            if tier is tiers[-1]:
                self._memory_in_use.release()
                self._ended += 1
            if save.number > self._dropped:
                self._report_shard(tier, save, result)
            written = result if isinstance(result, Written) else None

    def _write_for(self, tier: Tier, save: _Save, written: Written | None) -> Written | NotWritten:
        """Have the writer process write the checkpoint shard to a storage tier.

        If the shard is already `written` on the local disk, the writer copies it from there.
        """
        assert self._staging is not None
        checkpoint, shard = save.checkpoint, self._staging.share
        folder = self._folder(tier, checkpoint)
        fault = None
        if tier is Tier.SHARED:
            self._inject_fault(checkpoint, SaveMoment.WRITING)
            fault = self._fault_for_writer(checkpoint, SaveMoment.WRITING)
        elif self._faults is not None:
            fault = self._faults.for_local_disk(checkpoint)
        order: WriteShard | CopyShard = WriteShard(save.number, folder, shard, fault)
        if written is not None:
            source = self._folder(Tier.LOCAL, checkpoint)
            order = CopyShard(save.number, folder, source, shard, written, fault)
        return self._writer.carry_out(order, self._timeout_seconds)

    def _report_shard(self, tier: Tier, save: _Save, result: Written | NotWritten) -> None:
        checkpoint, member = save.checkpoint, self._member
        match result:
            case Written(size, digest):
                if tier is Tier.SHARED:
                    self._inject_fault(checkpoint, SaveMoment.FINALIZING)
                seconds = time.monotonic() - save.copied_at
                stall = save.stall_seconds
                self._report(ShardWritten(checkpoint, member, size, digest, stall, seconds, tier))
            case NotWritten(reason):
                self._report(SaveFailed(checkpoint, member, reason, tier))

    def _finalize(self, manifest: Callable[[], Manifest], finalize: Finalize, number: int) -> None:
        if number <= self._dropped:
            return
        checkpoint = finalize.checkpoint
        folder = self._folder(Tier.SHARED, checkpoint)
        fault = self._fault_for_writer(checkpoint, SaveMoment.FINALIZING)
        order = WriteManifest(folder, manifest(), fault)
        result = self._writer.carry_out(order, self._timeout_seconds)
        if isinstance(result, Written) and self._faults is not None:
            self._faults.damage(checkpoint, folder)
        self._report_finalized(finalize, result)

    def _report_finalized(self, finalize: Finalize, result: Written | NotWritten) -> None:
        match result:
            case Written(size):
                self._report(Finalized(finalize.checkpoint, self._member, size, finalize.tier))
            case NotWritten(reason):
                self._report(SaveFailed(finalize.checkpoint, self._member, reason, finalize.tier))

    # This method runs in the finalize thread.

    def _finalize_part(
        self, manifest: Callable[[], Manifest], finalize: Finalize, number: int
    ) -> None:
        if number <= self._dropped:
            return
        folder = self._folder(Tier.LOCAL, finalize.checkpoint)
        try:
            part = finalize_local_checkpoint(folder, manifest())
        except Exception as error:
            self._report_finalized(finalize, not_written(folder, error))
        else:
            self._report_finalized(finalize, Written(part.size))

    # This method runs in the order thread and in the finalize thread.

    def _folder(self, tier: Tier, checkpoint: CheckpointId) -> str:
        return join(self._locations[tier], checkpoint.folder)

    # Injected faults.

    def _inject_fault(self, checkpoint: CheckpointId, moment: SaveMoment) -> None:
        if self._faults is not None:
            self._faults.fire(checkpoint, moment)

    def _fault_for_writer(self, checkpoint: CheckpointId, moment: SaveMoment) -> Fault | None:
        return None if self._faults is None else self._faults.for_writer(checkpoint, moment)
