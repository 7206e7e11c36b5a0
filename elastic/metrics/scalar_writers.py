"""Writers of a run's scalars for TensorBoard and for Weights & Biases.

Both packages are optional, and imported here alone. A writer may raise at any time. It is then
called again with the points that it has not taken, so it has to recover from its own failures.
"""

from __future__ import annotations

import io
import os
import re
import socket
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NamedTuple, Protocol

from xxhash import xxh32_hexdigest

EVENT_FILE: Final = re.compile(r"events\.out\.tfevents\.(\d+)")


class Point(NamedTuple):
    """The scalars of one `event`, which is ``step``, ``checkpoint`` or ``taken_back``.

    A ``taken_back`` point has no scalars. It says that the job rolled back and repeats the steps
    from `step` on.
    """

    event: str
    step: int
    at: float
    values: Mapping[str, float]


class ScalarWriter(Protocol):
    """A writer for one logging tool, which is used as long as its process leads the job."""

    def write(self, points: deque[Point]) -> None:
        """Log the scalar data points, and remove from `points` those that were written."""

    def close(self) -> None:
        """Write what is buffered, and release all resources."""


class TensorBoardWriter:
    """A writer of one event file in the run's tensorboard directory.

    TensorBoard's own EventFileWriter writes in a thread that ends at the first error, and does not
    report which events were lost.
    """

    def __init__(self, run_dir: Path, _job: str) -> None:
        self._folder = run_dir / "tensorboard"
        self._path: Path | None = None
        self._size = 0
        self._has_steps = False

    def write(self, points: deque[Point]) -> None:
        """Append the scalars to the event file, and remove the written ones from `points`."""
        from tensorboard.summary.writer.record_writer import RecordWriter

        if self._path is None or not self._path.exists():
            self._path = self._next_path(points[0].at)
            self._size = 0
            self._has_steps = False
        records = RecordWriter(content := io.BytesIO())
        for event in self._events(points):
            records.write(event.SerializeToString())
        # A retry puts the same bytes at the same place, which completes a record that a full disk
        # has torn. TensorBoard reads nothing after a torn record.
        with os.fdopen(os.open(self._path, os.O_WRONLY | os.O_CREAT, 0o666), "wb") as file:
            file.seek(self._size)
            file.write(content.getvalue())
        self._size += content.tell()
        self._has_steps |= any(point.event == "step" for point in points)
        points.clear()

    def close(self) -> None:
        """Do nothing, because nothing is buffered and no file stays open."""

    def _next_path(self, at: float) -> Path:
        self._folder.mkdir(exist_ok=True)
        # TensorBoard reads files in the order of their names, and the clocks of hosts differ.
        earlier = filter(None, (EVENT_FILE.match(path.name) for path in self._folder.iterdir()))
        stamp = max([int(at), *(int(found[1]) + 1 for found in earlier)])
        writer = f"{socket.gethostname()}.{os.getpid()}"
        return self._folder / f"events.out.tfevents.{stamp:010}.{writer}"

    def _events(self, points: deque[Point]) -> Iterator[Any]:
        from tensorboard.compat.proto.event_pb2 import Event, SessionLog
        from tensorboard.compat.proto.summary_pb2 import Summary

        if not self._size:
            yield Event(wall_time=points[0].at, file_version="brain.Event:2")
        has_steps = self._has_steps
        for event, step, at, values in points:
            # The previous leader may have died between a rollback and logging it.
            if event == "taken_back" or (event == "step" and not has_steps):
                # At a START, TensorBoard purges what it has from that step on. It ignores the
                # first START of a run, and an earlier file may have none, so there are two.
                start = SessionLog(status=SessionLog.START)
                yield from [Event(step=step, wall_time=at, session_log=start)] * 2
            has_steps |= event == "step"
            if scalars := [Summary.Value(tag=tag, simple_value=v) for tag, v in values.items()]:
                yield Event(step=step, wall_time=at, summary=Summary(value=scalars))


class WandbWriter:
    """A writer that logs to one W&B run, and after an error to a new run in the same group."""

    def __init__(self, run_dir: Path, job: str) -> None:
        self._run_dir = run_dir
        self._group = os.environ.get("WANDB_RUN_GROUP") or default_group(run_dir, job)
        self._run: Any = None

    def write(self, points: deque[Point]) -> None:
        """Log the scalars to W&B, and remove the logged ones from `points`."""
        try:
            if self._run is None:
                self._start()
            while points:
                if points[0].values:
                    self._run.log({"step": points[0].step, **points[0].values})
                points.popleft()
        except Exception:
            # W&B's service process may have died, and only a teardown starts a new one.
            with suppress(Exception):
                self.close()
            raise

    def close(self) -> None:
        """Send the buffered scalars to W&B, and release all resources."""
        import wandb

        run = self._run
        self._run = None
        try:
            if run is not None:
                run.finish()
        finally:
            wandb.teardown()

    def _start(self) -> None:
        import wandb

        # The leader's output and system metrics say nothing about training.
        settings = wandb.Settings(
            console="off",
            silent=True,
            x_disable_stats=True,
            x_disable_meta=True,
            x_disable_machine_info=True,
        )
        self._run = wandb.init(dir=self._run_dir, group=self._group, settings=settings)
        # W&B's own step cannot decrease, but the job's step does in a rollback.
        self._run.define_metric("*", step_metric="step")


def default_group(run_dir: Path, job: str) -> str:
    """Return the W&B group of a run, which is its directory's name if that is distinctive."""
    path = run_dir.resolve()
    if path.name != "run":
        return path.name
    # `everstep megatron --save DIR` and the Helm chart give this name to all run directories.
    return f"{job}-{path.parent.name[:40]}-{xxh32_hexdigest(os.fsencode(path))}"


WRITERS: Final[Mapping[str, Callable[[Path, str], ScalarWriter]]] = {
    "tensorboard": TensorBoardWriter,
    "wandb": WandbWriter,
}
"""The writers of training metrics by package name, which is also the name of their setting in
``train``."""
