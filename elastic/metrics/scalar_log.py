"""Logs the scalars of a run to TensorBoard or Weights & Biases, in a folder of its directory.

A thread reads the run's files, as the pages for Prometheus do (`elastic.metrics.page`), so neither
the leader nor a worker ever waits for it. Only the process that leads writes. It begins a new file
whenever it takes the lead, as TensorBoard may follow only the newest one.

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
from typing import Any, Final

from everstep.elastic.metrics.scalar_writers import WRITERS, Point, ScalarWriter
from everstep.elastic.run_files.run_reader import RunReader
from everstep.elastic.run_files.speed import speed_curves

TOOLS: Final = tuple(WRITERS)
READ_SECONDS: Final = 2.0
LONGEST_RETRY_SECONDS: Final = 120.0
END_SECONDS: Final = 30.0

_log = logging.getLogger(__name__)


class ScalarLog(threading.Thread):
    """Writes the curves of the run in `run_dir` for `tool` while it `leads`, until `finish`."""

    def __init__(self, tool: str, run_dir: Path, leads: Callable[[], bool]) -> None:
        super().__init__(name=tool, daemon=True)
        self._run_dir = run_dir
        self._leads = leads
        self._reader = RunReader(run_dir)
        self._is_over = threading.Event()
        self._job = "job"
        self._writer: ScalarWriter | None = None
        self._unwritten: deque[Point] = deque()
        # Both are 0 while logging works.
        self._backoff_seconds = self._retry_at = 0.0
        # An earlier process has logged what is in the files already.
        self._skip_to_end()

    def run(self) -> None:
        """Write what is new, every few seconds."""
        while not self._is_over.wait(READ_SECONDS):
            self.poll(time.monotonic())
        # The last attempt does not wait for its backoff.
        self.poll(max(time.monotonic(), self._retry_at))
        if self._unwritten:
            _log.warning(
                "train.%s: the steps from %d on were not logged; steps.jsonl has them",
                self.name,
                self._unwritten[0].step,
            )
        self._close_writer()

    def finish(self) -> None:
        """Write the rest, and end."""
        self._is_over.set()
        self.join(END_SECONDS)

    def poll(self, now: float) -> None:
        """Write what is new, unless a failure is too recent. It raises nothing."""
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
            _log.warning("train.%s: logging works again, and has caught up", self.name)
            self._backoff_seconds = self._retry_at = 0.0

    def _back_off(self, now: float, error: Exception) -> None:
        if not self._backoff_seconds:
            _log.warning(
                "train.%s: logging failed (%s); training continues, and logging is retried",
                self.name,
                _one_line(error),
            )
        self._backoff_seconds = min(
            2 * self._backoff_seconds or READ_SECONDS, LONGEST_RETRY_SECONDS
        )
        self._retry_at = now + self._backoff_seconds

    def _close_writer(self) -> None:
        writer, self._writer = self._writer, None
        try:
            if writer is not None:
                writer.close()
        except Exception as error:
            _log.warning("train.%s: closing the log failed (%s)", self.name, _one_line(error))

    def _skip_to_end(self) -> None:
        while self._next_batch() is not None:
            pass

    def _next_batch(self) -> tuple[str, list[Any]] | None:
        # A new iterator looks at the journal again, which may have got a rollback meanwhile.
        batch = next(self._reader.batches(), None)
        if batch is not None and batch[0] == "start":
            self._job = batch[1][0].get("job", self._job)
        return batch

    def _read_batch(self) -> bool:
        """Add the points of the next lines to the unwritten ones; False at the end of the files."""
        if (batch := self._next_batch()) is None:
            return False
        event, lines = batch
        for fields in lines:
            # Some are null. Any other that is no number would fail in every retry.
            values = {
                name: value
                for name, value in self._values(event, fields)
                if isinstance(value, int | float)
            }
            if values or event == "taken_back":
                self._unwritten.append(Point(event, fields["step"], fields["at"], values))
        return True

    def _values(self, event: str, fields: Mapping[str, Any]) -> Iterator[tuple[str, object]]:
        match event:
            case "step":
                for name in ("loss", "grad_norm", "valid_loss", "loss_scale", "learning_rate"):
                    yield f"training/{name}", fields.get(name)
                for name, value in (fields.get("metrics") or {}).items():
                    yield f"script/{name}", value
                yield "speed/seconds_waiting_for_data", fields["data_seconds"]
                yield from speed_curves([fields]).items()
            case "checkpoint":
                yield f"saves/{fields['tier']}_seconds", fields["seconds"]
                yield f"saves/{fields['tier']}_seconds_standing_still", fields["stall_seconds"]


def _one_line(error: Exception) -> str:
    return " ".join(f"{type(error).__name__}: {error}".split())
