"""Logging of a run's scalars to TensorBoard or Weights & Biases, inside the run directory.

A thread reads the run's files, as for Prometheus (`elastic.metrics.page`), so neither the leader
nor a worker ever waits for logging. Only the leading process writes. It starts a new file whenever
it becomes the leader, because TensorBoard may follow only the newest file.

When a write fails, the thread stops reading and retries with backoff. The run's files are the
queue, so an outage of any length loses no step, and only one batch of lines waits in memory.
"""

from __future__ import annotations

import logging
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Final

from everstep.elastic.metrics.scalar_writers import WRITERS, Point, ScalarWriter
from everstep.elastic.protocol.journal.checkpoints import CheckpointEntry
from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.journal.job import StartEntry
from everstep.elastic.protocol.journal.recovery import TakenBackEntry
from everstep.elastic.run_files.cached_stats import CachedStats
from everstep.elastic.run_files.speed import speed_scalars
from everstep.elastic.run_files.time_breakdown import StepLine

TOOLS: Final = tuple(WRITERS)
READ_SECONDS: Final = 2.0
LONGEST_RETRY_SECONDS: Final = 120.0
END_SECONDS: Final = 30.0

_log = logging.getLogger(__name__)


class ScalarLog(threading.Thread):
    """A thread that logs a run's scalars to TensorBoard or W&B, as `tool` selects.

    The thread logs only while `leads` says that this process is the active controller.
    """

    def __init__(self, tool: str, run_dir: Path, leads: Callable[[], bool]) -> None:
        super().__init__(name=tool, daemon=True)
        self._run_dir = run_dir
        self._leads = leads
        cached = CachedStats(run_dir)
        self._reader = cached.reader
        self._is_over = threading.Event()
        self._job = cached.results.job or "job"
        self._writer: ScalarWriter | None = None
        self._unwritten: deque[Point] = deque()
        # Both are 0 while logging works.
        self._backoff_seconds = self._retry_at = 0.0
        # An earlier process has already logged the existing lines.
        self._skip_to_end()

    def run(self) -> None:
        """Log the scalars of new journal and step lines every few seconds."""
        while not self._is_over.wait(READ_SECONDS):
            self.poll(time.monotonic())
        # The last attempt does not wait for its backoff.
        self.poll(max(time.monotonic(), self._retry_at))
        if self._unwritten:
            _log.warning(
                "train.%s: The steps from %d on were not logged. They are in steps.jsonl.",
                self.name,
                self._unwritten[0].step,
            )
        self._close_writer()

    def finish(self) -> None:
        """Log the scalars of the remaining journal and step lines, and stop the thread."""
        self._is_over.set()
        self.join(END_SECONDS)

    def poll(self, now: float) -> None:
        """Log new scalars, unless the backoff after a failure is still running. Never raises."""
        try:
            if not self._leads():
                self._close_writer()
                self._unwritten.clear()
                self._backoff_seconds = self._retry_at = 0.0
                self._skip_to_end()
            elif now >= self._retry_at:
                self._write_new_points()
        except Exception as error:  # the tools raise errors of their own
            self._back_off(now, error)

    def _write_new_points(self) -> None:
        while self._unwritten or self._read_batch():
            if self._unwritten:
                self._writer = self._writer or WRITERS[self.name](self._run_dir, self._job)
                self._writer.write(self._unwritten)
        if self._backoff_seconds:
            _log.warning("train.%s: Logging works again, and has caught up.", self.name)
            self._backoff_seconds = self._retry_at = 0.0

    def _back_off(self, now: float, error: Exception) -> None:
        if not self._backoff_seconds:
            _log.warning(
                "train.%s: Logging failed (%s). Training continues, and logging will be retried.",
                self.name,
                _one_line(error),
            )
        self._backoff_seconds = min(
            2 * self._backoff_seconds or READ_SECONDS, LONGEST_RETRY_SECONDS
        )
        self._retry_at = now + self._backoff_seconds

    def _close_writer(self) -> None:
        writer = self._writer
        self._writer = None
        try:
            if writer is not None:
                writer.close()
        except Exception as error:
            _log.warning("train.%s: Closing the log failed (%s).", self.name, _one_line(error))

    def _skip_to_end(self) -> None:
        while self._next_batch() is not None:
            pass

    def _next_batch(self) -> JournalEntry | list[StepLine] | None:
        # A new iterator reads the journal again, which may have recorded a rollback meanwhile.
        batch = next(self._reader.batches(), None)
        if isinstance(batch, StartEntry):
            self._job = batch.job or self._job
        return batch

    def _read_batch(self) -> bool:
        """Queue the scalars of the next lines of the run's files. Return False at their end."""
        if (batch := self._next_batch()) is None:
            return False
        match batch:
            case list():
                for line in batch:
                    self._add_point("step", line["step"], line["at"], dict(_step_values(line)))
            case CheckpointEntry():
                values = {
                    f"saves/{batch.tier}_seconds": batch.seconds,
                    f"saves/{batch.tier}_seconds_standing_still": batch.stall_seconds,
                }
                self._add_point(batch.event, batch.step, batch.at, values)
            case TakenBackEntry():
                self._unwritten.append(Point(batch.event, batch.step, batch.at, {}))
        return True

    def _add_point(self, event: str, step: int, at: float, values: Mapping[str, object]) -> None:
        # Some values are null, and any other non-numeric value would fail in every retry.
        numbers = {name: value for name, value in values.items() if isinstance(value, int | float)}
        if numbers:
            self._unwritten.append(Point(event, step, at, numbers))


def _step_values(line: StepLine) -> Iterator[tuple[str, object]]:
    for name in ("loss", "grad_norm", "valid_loss", "loss_scale", "learning_rate"):
        yield f"training/{name}", line.get(name)
    for name, value in (line.get("metrics") or {}).items():
        yield f"script/{name}", value
    yield "speed/seconds_waiting_for_data", line["data_seconds"]
    yield from speed_scalars([line]).items()


def _one_line(error: Exception) -> str:
    return " ".join(f"{type(error).__name__}: {error}".split())
