"""The file with the newest step that a job has trained between two snapshots.

steps.jsonl has only committed steps, which may be minutes old. The leader keeps rewriting this file
so that readers can show the progress since. Nothing else depends on it, so errors are ignored.
"""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

import msgspec

from everstep.elastic.protocol.journal.encoding import encode_entry
from everstep.elastic.protocol.journal.notices import TrainedNotice
from everstep.elastic.protocol.messages import StepTrained
from everstep.elastic.run_files.lines import OpenFile, replace_file
from everstep.elastic.run_files.ownership import check_replaceable, remove_named
from everstep.elastic.run_files.polling import KeptOpen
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
        self._content = b""
        self._kept = KeptOpen(lambda path: path.open("r+b", buffering=0))

    def write(self, notice: TrainedNotice | None, open_file: OpenFile) -> None:
        """Update the file, if `notice` is new."""
        if notice is not None and notice is not self.known:
            self.known = notice
            content = encode_entry(notice)
            with suppress(OSError):
                if not (self._content and self._overwrite(content)):
                    check_replaceable(self._path.parent, [TRAINED])
                    replace_file(self._path, content, open_file)
                self._content = content

    def _overwrite(self, content: bytes) -> bool:
        """Try to do without the two opens of a replacement, if nobody else has changed the file."""
        with suppress(OSError), self._kept.open(self._path) as file:
            found = os.pread(file.fileno(), 4096, 0)
            if found.rstrip() == self._content.rstrip():
                # One write leaves valid JSON whenever the leader dies, unlike a write and a cut.
                padded = content.rstrip().ljust(len(found) - 1) + b"\n"
                return os.pwrite(file.fileno(), padded, 0) == len(padded)
        return False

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
