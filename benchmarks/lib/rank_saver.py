"""everstep's saver on one rank, without the runtime around it.

The rank asks for saves and has them sealed, as the controller does in a job.
"""

from __future__ import annotations

from queue import SimpleQueue

from benchmarks.lib.common import BenchmarkError
from everstep.elastic.checkpoint.manifest import CheckpointId
from everstep.elastic.protocol.messages import Finalize, SaveReport
from everstep.elastic.protocol.topology import Member
from everstep.health.events import DeviceId
from everstep.ntp.layout.geometry import ParallelLayout, SlotRef
from everstep.ntp.layout.groups import Coordinate
from everstep.trainer.checkpoint.chunk_file import StateChunk
from everstep.trainer.checkpoint.saved_job import SavedJob, SlotState
from everstep.trainer.checkpoint.saver import Saver
from everstep.trainer.checkpoint.writer import Writer
from everstep.trainer.config.run import RunConfig

WRITER_SECONDS = 60.0
"""For a writer that has to be replaced."""


class RankSaver:
    """Saves `state`, which is that of a slot without pipeline stages."""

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
        """Save the present state as that of step `number`."""
        self._saver.save(CheckpointId(number, 1))

    def wait_for_copy(self) -> None:
        """Return once the state may change."""
        self._saver.wait_for_copy()

    def finalize(self, number: int) -> None:
        """Have a checkpoint sealed of which all shares are written."""
        self._saver.finalize(self._layout, Finalize(CheckpointId(number, 1), 0))

    @property
    def has_report(self) -> bool:
        """Whether `expect` would not wait."""
        return not self._reports.empty()

    def expect(self, kind: type[SaveReport]) -> None:
        """Wait for the next report. Raises BenchmarkError if it is of another kind."""
        report = self._reports.get()
        if not isinstance(report, kind):
            raise BenchmarkError(str(report))


def share_of(
    config: RunConfig, layout: ParallelLayout, slot: SlotRef, state: SlotState
) -> tuple[StateChunk, ...]:
    """What a slot writes of its state."""
    _, chunks = _job(config).share_of(layout, _place(slot), [state])
    return chunks


def _job(config: RunConfig) -> SavedJob:
    return SavedJob(config, "no data")


def _place(slot: SlotRef) -> Coordinate:
    return Coordinate(slot.replica, 0, slot.slot)
