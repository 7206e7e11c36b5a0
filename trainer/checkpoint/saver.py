"""Saves the shares of one worker, while its training thread goes on.

Three threads work for the training thread. One prepares memory for the share of a layout, and
copies the state there. Only the next update of the parameters changes the state, so the copy may go
on beside forward and backward. What has not begun by then, the training thread does itself. Another
thread gives orders to the writer (`trainer.checkpoint.writer`) and reports what became of them. So
whatever happens to the writer or to the storage, training waits for a copy in memory and for
nothing else.

Memory is prepared beside the second step of a layout, as the first one ends a recovery, and has to
be quick.

Where the nodes' disks have checkpoints too, each share is written there first, and copied from
there to the location of checkpoints if it is due for that. If the disk takes nothing, or loses it,
the location gets it anyway. The third thread seals what this node has of a checkpoint, so that this
does not wait for the location. The next save does: the writer reads the memory until it has copied
the share.

Saves are numbered. To drop one is to say that all up to its number are dropped, which the copying
thread and the writer see between two parts of their work.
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
from everstep.elastic.checkpoint.node_directory import finalize_part, node_folder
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
from everstep.trainer.checkpoint.faults import SaveFaults
from everstep.trainer.checkpoint.saved_job import SavedJob, SlotState
from everstep.trainer.checkpoint.staging import Staging, drop_up_to
from everstep.trainer.checkpoint.writer import (
    CopyShard,
    NotWritten,
    WriteManifest,
    Writer,
    WriteShard,
    Written,
    not_written,
)
from everstep.trainer.config.updated import sources_of, with_update

SHARED = frozenset({Tier.SHARED})


@dataclass(slots=True)
class _Save:
    """One save for some `tiers`, for which the training thread stood still for `stall_seconds`. On
    a GPU, the state is that `after` an event."""

    checkpoint: CheckpointId
    tiers: frozenset[Tier]
    number: int
    after: torch.cuda.Event | None
    copied_at: float = 0.0
    stall_seconds: float = 0.0
    problem: str | None = None


class _Tasks:
    """Tasks that a thread of their own carries out in their order."""

    def __init__(self, name: str) -> None:
        self._waiting: deque[Callable[[], None]] = deque()
        self._added: SimpleQueue[None] = SimpleQueue()
        # Held while tasks are carried out.
        self._turn = threading.Lock()
        threading.Thread(target=self._work, name=name, daemon=True).start()

    def put(self, task: Callable[[], None]) -> None:
        """Add a task."""
        self._waiting.append(task)
        self._added.put(None)

    def finish(self) -> None:
        """Return when all tasks are done. The caller does those that the thread has not begun: on
        busy cores the thread may have to wait for its turn far longer than they take."""
        with self._turn:
            while self._waiting:
                self._waiting.popleft()()

    def _work(self) -> None:
        while True:
            self._added.get()
            self.finish()


class Saver:
    """Saves what `member` holds of the state of `job`, and has `report` send what became of it.

    Injected faults strike as `strikes` says.

    Only the training thread calls the methods, but for `finalize`.
    """

    def __init__(
        self,
        job: SavedJob,
        writer: Writer,
        member: Member,
        report: Callable[[SaveReport], None],
        strikes: SaveFaults | None = None,
    ) -> None:
        self._job = job
        self._writer = writer
        self._member = member
        self._report = report
        self._strikes = strikes
        checkpoints = job.config.checkpoint
        self._locations = {Tier.SHARED: checkpoints.location}
        if checkpoints.local.directory is not None:
            node = node_folder(member.device.node)
            self._locations[Tier.LOCAL] = join(checkpoints.local.directory, node)
        self._timeout_seconds = checkpoints.timeout_seconds
        self._copies = _Tasks("checkpoint-copy")
        self._orders = _Tasks("checkpoint-order")
        self._finalizes = _Tasks("checkpoint-seal")
        # Held while a part of the state is copied.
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
        """Whether the share of an earlier save is not written yet, nor given up by the writer."""
        return self._begun > self._ended

    def prepare(
        self, layout: ParallelLayout, place: Coordinate, states: Sequence[SlotState]
    ) -> None:
        """Prepare to save `states`, which are those of `place` in `layout`, until the next `drop`.

        Does nothing if that was done before.
        """
        if not self._is_prepared:
            self._is_prepared = True
            self._number += 1
            self._copies.put(partial(self._prepare, layout, place, states, self._number))

    def save(self, checkpoint: CheckpointId, tiers: frozenset[Tier] = SHARED) -> None:
        """Copy the state, and have it written for these tiers. It must not change before
        `wait_for_copy`."""
        began = time.perf_counter()
        self._number += 1
        self._begun += 1
        on_gpu = torch.cuda.is_initialized()
        after = torch.cuda.current_stream().record_event() if on_gpu else None
        self._newest = save = _Save(checkpoint, tiers, self._number, after)
        self._copies.put(partial(self._copy, save))
        self._strike(checkpoint, SaveMoment.STAGING)
        save.stall_seconds = time.perf_counter() - began

    def wait_for_copy(self) -> None:
        """Wait until the state that was saved last may change."""
        save, self._newest = self._newest, None
        if save is not None:
            began = time.perf_counter()
            self._copies.finish()
            save.stall_seconds += time.perf_counter() - began

    def drop(self) -> None:
        """Give up what is being saved, and forget the layout. The state may change then."""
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
        """Have a checkpoint sealed that was saved at `layout`, with the stages of an `update`. Any
        thread may call this."""
        sources = {**self._job.sources, **sources_of(update)}
        job = replace(self._job, config=with_update(self._job.config, update), sources=sources)
        manifest = partial(job.manifest, layout, finalize, loss_scale)
        if finalize.tier is Tier.SHARED:
            self._orders.put(partial(self._finalize, manifest, finalize, self._number))
        else:
            self._finalizes.put(partial(self._finalize_part, manifest, finalize, self._number))

    # In the thread that copies.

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
                staging = Staging(self._writer.memory, *self._job.share_of(layout, place, states))
            except Exception as error:
                self._problem = f"the state cannot be copied: {error}"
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
            save.problem = f"the state cannot be copied: {error}"
        finally:
            save.copied_at = time.monotonic()
            self._orders.put(partial(self._write, save))

    # In the thread that gives orders to the writer.

    def _write(self, save: _Save) -> None:
        tiers = [tier for tier in Tier if tier in save.tiers | self._locations.keys() - SHARED]
        written: Written | None = None
        for tier in tiers:
            result: Written | NotWritten = NotWritten(save.problem or "it was dropped")
            if save.problem is None and save.number > self._dropped:
                result = self._write_for(tier, save, written)
            if tier is tiers[-1]:
                self._memory_in_use.release()
                self._ended += 1
            if save.number > self._dropped:
                self._report_share(tier, save, result)
            written = result if isinstance(result, Written) else None

    def _write_for(self, tier: Tier, save: _Save, written: Written | None) -> Written | NotWritten:
        """Have the share written for a tier, or copied if it is `written` on the node's disk."""
        assert self._staging is not None
        checkpoint, share = save.checkpoint, self._staging.share
        folder = self._folder(tier, checkpoint)
        fault = None
        if tier is Tier.SHARED:
            self._strike(checkpoint, SaveMoment.WRITING)
            fault = self._fault_for_writer(checkpoint, SaveMoment.WRITING)
        elif self._strikes is not None:
            fault = self._strikes.for_scratch(checkpoint)
        order: WriteShard | CopyShard = WriteShard(save.number, folder, share, fault)
        if written is not None:
            source = self._folder(Tier.LOCAL, checkpoint)
            order = CopyShard(save.number, folder, source, share, written, fault)
        return self._writer.carry_out(order, self._timeout_seconds)

    def _report_share(self, tier: Tier, save: _Save, result: Written | NotWritten) -> None:
        checkpoint, member = save.checkpoint, self._member
        match result:
            case Written(size, digest):
                if tier is Tier.SHARED:
                    self._strike(checkpoint, SaveMoment.FINALIZING)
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
        if isinstance(result, Written) and self._strikes is not None:
            self._strikes.damage(checkpoint, folder)
        self._report_finalized(finalize, result)

    def _report_finalized(self, finalize: Finalize, result: Written | NotWritten) -> None:
        match result:
            case Written(size):
                self._report(Finalized(finalize.checkpoint, self._member, size, finalize.tier))
            case NotWritten(reason):
                self._report(SaveFailed(finalize.checkpoint, self._member, reason, finalize.tier))

    # In the thread that seals what this node has.

    def _finalize_part(
        self, manifest: Callable[[], Manifest], finalize: Finalize, number: int
    ) -> None:
        if number <= self._dropped:
            return
        folder = self._folder(Tier.LOCAL, finalize.checkpoint)
        try:
            part = finalize_part(folder, manifest())
        except Exception as error:
            self._report_finalized(finalize, not_written(folder, error))
        else:
            self._report_finalized(finalize, Written(part.size))

    # In the threads that write and seal.

    def _folder(self, tier: Tier, checkpoint: CheckpointId) -> str:
        return join(self._locations[tier], checkpoint.folder)

    # Injected faults.

    def _strike(self, checkpoint: CheckpointId, moment: SaveMoment) -> None:
        if self._strikes is not None:
            self._strikes.strike(checkpoint, moment)

    def _fault_for_writer(self, checkpoint: CheckpointId, moment: SaveMoment) -> Fault | None:
        return None if self._strikes is None else self._strikes.for_writer(checkpoint, moment)
