"""everstep's checkpoint saver on one rank, without the runtime around it.

The rank itself requests and finalizes the saves, as the controller does in a job.
"""

from __future__ import annotations

from queue import SimpleQueue

from everstep.elastic.checkpoint.manifest import CheckpointId
from everstep.elastic.protocol.messages import Finalize, SaveReport
from everstep.elastic.protocol.topology import Member
from everstep.health.events import DeviceId
from everstep.ntp.layout.geometry import ParallelLayout, SlotRef
from everstep.ntp.layout.groups import Coordinate
from everstep.trainer.config.run import RunConfig
from everstep.trainer.own_loop.checkpoint.saved_job import SavedJob, SlotState
from everstep.trainer.own_loop.checkpoint.saver import Saver
from everstep.trainer.own_loop.checkpoint.writer import Writer
from everstep.trainer.selftest.commands import RunError
from everstep.trainer.weights.own_loop.chunk_file import StateChunk

WRITER_SECONDS = 60.0
"""Time limit for replacing a writer process."""


class RankSaver:
    """A saver for the `state` of one slot, in a job without pipeline parallelism."""

    def __init__(
        self,
        config: RunConfig,
        layout: ParallelLayout,
        slot: SlotRef,
        state: SlotState,
        writer: Writer,
    ) -> None:
        self._layout = layout
        self._reports: SimpleQueue[SaveReport] = SimpleQueue()
        member = Member(DeviceId(slot.replica, slot.slot), 1)
        self._saver = Saver(_job(config), writer, member, self._reports.put)
        self._saver.prepare(layout, _place(slot), [state])

    def begin(self, number: int) -> None:
        """Start saving the current state as the checkpoint of step `number`."""
        self._saver.save(CheckpointId(number, 1))

    def wait_for_copy(self) -> None:
        """Return once the state may change."""
        self._saver.wait_for_copy()

    def finalize(self, number: int) -> None:
        """Finalize a checkpoint whose shards are all written."""
        self._saver.finalize(self._layout, Finalize(CheckpointId(number, 1), 0))

    @property
    def has_report(self) -> bool:
        """Whether a report has arrived, so that `expect` would not block."""
        return not self._reports.empty()

    def expect(self, kind: type[SaveReport]) -> None:
        """Wait for the next report. Raises RunError if it is of another kind."""
        report = self._reports.get()
        if not isinstance(report, kind):
            raise RunError(str(report))


def shard_of(
    config: RunConfig, layout: ParallelLayout, slot: SlotRef, state: SlotState
) -> tuple[StateChunk, ...]:
    """Return the chunks of its state that a slot writes."""
    _, chunks = _job(config).shard_of(layout, _place(slot), [state])
    return chunks


def _job(config: RunConfig) -> SavedJob:
    return SavedJob(config, "no data")


def _place(slot: SlotRef) -> Coordinate:
    return Coordinate(slot.replica, 0, slot.slot)
