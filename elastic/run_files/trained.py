"""The file with the newest step that a job has trained between two snapshots.

steps.jsonl has only committed steps, which may be minutes old. The leader keeps replacing this file
so that readers can show the progress since. Nothing else depends on it, so errors are ignored.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

import msgspec

from everstep.elastic.protocol.journal.encoding import encode_entry
from everstep.elastic.protocol.journal.notices import TrainedNotice
from everstep.elastic.protocol.messages import StepTrained
from everstep.elastic.run_files.lines import OpenFile, replace_file
from everstep.elastic.run_files.ownership import check_replaceable, remove_named
from everstep.elastic.run_files.run_dir import TRAINED


def notice_of(report: StepTrained) -> TrainedNotice:
    """Return what the readers of a run learn of a rank's report."""
    metrics = report.step_metrics
    return TrainedNotice(
        at=report.at,
        generation=report.generation,
        step=report.step,
        loss=metrics.loss,
        grad_norm=metrics.grad_norm,
        learning_rate=metrics.learning_rate,
    )


class TrainedFile:
    """The file in `run_dir`. `known` is what this object has last written or read."""

    def __init__(self, run_dir: Path) -> None:
        self._path = run_dir / TRAINED
        self.known: TrainedNotice | None = None

    def write(self, notice: TrainedNotice | None, open_file: OpenFile) -> None:
        """Replace the file, if `notice` is new."""
        if notice is not None and notice is not self.known:
            self.known = notice
            with suppress(OSError):
                check_replaceable(self._path.parent, [TRAINED])
                replace_file(self._path, encode_entry(notice), open_file)

    def read(self) -> list[TrainedNotice]:
        """Return the file's notice, if it has changed since the last call."""
        with suppress(OSError, ValueError):
            notice = msgspec.json.decode(self._path.read_bytes(), type=TrainedNotice)
            if notice != self.known:
                self.known = notice
                return [notice]
        return []

    def remove(self) -> None:
        """Remove the file, because the job has ended."""
        with suppress(OSError):
            remove_named(self._path.parent, [TRAINED])
