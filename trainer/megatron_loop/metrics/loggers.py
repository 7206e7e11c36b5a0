"""Keeps TensorBoard and W&B logging in one run across restarts, with each step logged once.

The last rank logs as in stock Megatron, and adds the speed, the memory and what `run_follower` has.
Before an iteration's snapshot is committed, a background thread syncs the iteration's events to
disk and records them in `logged_steps`. After a restart, the new last rank, on whichever node,
truncates the event files to the iteration that it loaded, unless the run has gone back. It also
resumes the W&B run and sends the missing steps. A run that has gone back gets a new one instead.

W&B cannot discard a step, so it keeps the first values of a step that is redone. If ranks
recover in place, a step's values may be the garbage of an aborted collective (`soundness`). They
are thus held back until a later step is logged, which is when W&B would upload them anyway. No
step can follow a spoiled one, since a rank that aborts launches nothing more.
"""

from __future__ import annotations

import atexit
import os
import socket
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from msgspec.structs import asdict

from everstep.elastic.protocol.messages import StepDone
from everstep.elastic.run_files.output import say
from everstep.elastic.run_files.rollbacks import read_record
from everstep.elastic.run_files.speed import speed_scalars
from everstep.trainer.megatron_loop.adapter import hooks
from everstep.trainer.megatron_loop.adapter.wrapping import Call, around, wrap
from everstep.trainer.megatron_loop.base.assignment import RankContext
from everstep.trainer.megatron_loop.base.errors import CannotStay
from everstep.trainer.megatron_loop.base.interruption import Interruption
from everstep.trainer.megatron_loop.metrics.logged_steps import Attempt, LoggedSteps, Mark, Rows
from everstep.trainer.megatron_loop.metrics.run_follower import RunFollower
from everstep.trainer.script.training_options import training_options

PATIENCE_SECONDS = 2.0
"""The time that a snapshot waits for the logs to reach the disk. It does not wait at all while the
write of an earlier step is overdue."""
CLOSING_SECONDS = 60.0
"""The time that the end of the script waits for the logs to reach the disk."""
LEAVING_SECONDS = 10.0
"""The time that the loggers get to end with a plan, after which a new process is faster."""
RECORD_FRAME_BYTES = 16
"""The size of the framing around each event in an event file: a length and two checksums."""


def attempt_of(assignment: RankContext) -> Attempt:
    """Return the attempt that a plan begins or continues."""
    config = assignment.config
    megatron_part = assignment.megatron
    generation = assignment.plan.generation
    first = 0
    if megatron_part.abandoned:
        causes = (it for it in megatron_part.rollbacks if it.generation == generation - 1)
        first = 0 if any(cause.only_skips for cause in causes) else generation
    elif config.checkpoint.is_on and not megatron_part.holders:
        # The run may have gone back while it was stopped, or in a job that logged nothing.
        try:
            first = read_record(config.checkpoint.location).went_back_in
        except OSError:
            first = generation
    options = sorted(training_options(config.script.arguments).items())
    return Attempt(generation, first, str(options), assignment.plan.resume_step)


def _numbers_in(event_file: Path) -> list[int]:
    """Order a process's event files by time and counter, which as text would put 10 before 9."""
    return [int(part) for part in event_file.name.split(".") if part.isdigit()]


class Loggers:
    """This process's TensorBoard and W&B loggers. `folder` records what each iteration logged.

    The methods do nothing until `follow_tensorboard` or `follow_wandb` has found a logger. Pass the
    `interruption` if the process may outlive its plan.
    """

    def __init__(
        self,
        folder: Path,
        interruption: Interruption | None = None,
        find_attempt: Callable[[], Attempt] = Attempt,
        follower: RunFollower | None = None,
    ) -> None:
        self._folder = folder
        self._interruption = interruption
        self._find_attempt = find_attempt
        self._follower = follower
        self._held: list[Call] = []
        """The calls of `wandb.log` for the newest step."""
        self._record: LoggedSteps | None = None
        self._writer: Any = None
        self._event_file: Path | None = None
        self._event_bytes = 0
        self._wandb: Any = None
        self._run: Any = None
        self._first_missing = 0
        """The first step that the W&B run lacked when it was resumed."""
        self._first_step = 0
        """The step before which the history belongs to earlier W&B runs."""
        self._rows: Rows = []
        self._iteration: int | None = None
        self._unplotted: list[dict[str, Any]] = []
        self._last_step_at: float | None = None
        self._marks: deque[Mark] = deque()
        self._thread = ThreadPoolExecutor(1, "loggers")
        self._written: Future[None] | None = None
        self._overdue: Future[None] | None = None
        self._has_warned = False

    def follow_tensorboard(self, writer: Any) -> None:
        """Track the events of a SummaryWriter that was just created."""

        def add_event(call: Call) -> None:
            call()
            self._event_bytes += RECORD_FRAME_BYTES + call.arguments["event"].ByteSize()

        def unless_disk_fails(call: Call) -> None:
            try:
                call()
            except OSError as error:
                self._warn(error)

        with self._recording() as record:
            self._writer = writer
            writer.flush()
            own = f"events.out.tfevents.*.{socket.gethostname()}.{os.getpid()}.*"
            # There is no local event file if the directory is a URL.
            path = max(Path(writer.log_dir).absolute().glob(own), key=_numbers_in, default=None)
            if record and path:
                self._event_bytes = path.stat().st_size
                self._event_file = path
                around(writer.file_writer, "add_event", add_event)
                record.note(event_file=str(path))
        # After one failed write, the writer raises in every call, which would end training.
        for name in "add_event", "flush", "close":
            around(writer.file_writer, name, unless_disk_fails)

    def follow_wandb(self, wandb: Any) -> None:
        """Wrap `wandb.init`, so that this process's first W&B run continues the job's run."""

        def init(call: Call) -> Any:
            if self._run is not None:
                return call()
            given = call.arguments
            with self._recording() as record:
                if record and not _is_chosen("id", given):
                    ours = record.wandb_run(self._find_attempt())
                    self._first_step = ours.first_step
                    given["id"] = ours.id
                    if not _is_chosen("group", given):
                        given["group"] = ours.group
            given["resume"] = given.get("resume") or "allow"
            run = call()
            # W&B ignores steps in its shared mode.
            if run.settings.mode in ("disabled", "shared"):
                return run
            self._first_missing = run.step
            self._run = run
            self._wandb = wandb
            # `wandb.init` has just replaced `wandb.log` with the run's method.
            around(wandb, "log", self._log)
            for name in ("log", "finish") if self._interruption else ():
                around(run, name, self._after_held)
            around(run, "finish", self._after_last_incidents)
            # This runs before the exit handler with which W&B ends the run.
            atexit.register(self._send_held)
            with self._recording() as record:
                if record and run.offline:
                    record.note(offline_file=str(Path(run.settings.sync_file).absolute()))
            return run

        hooks.replace(wandb, "init", wrap(wandb.init, init))

    def begin(self, iteration: int) -> None:
        """Make this attempt's logs end exactly at `iteration`, where training resumes."""
        if self._writer is None and self._run is None:
            return
        self._iteration = iteration
        if self._follower is not None:
            self._follower.start(self._writer and self._writer.log_dir, self._run)
        if (last := self._first_missing - 1) > iteration:
            say(f"W&B already has the iterations up to {last}, and keeps their values.")
        with self._recording() as record:
            if record is None:
                return
            attempt = self._find_attempt()
            record.note(begins=iteration, generation=attempt.generation, options=attempt.options)
            is_offline = self._run is not None and self._run.offline
            offline_files = record.offline_files(attempt) if is_offline else []
            record.roll_back(iteration, attempt, self._event_file and self._event_file.parent)
            if self._run is None:
                return
            # An offline run begins empty, so it gets its whole history.
            for step, row in record.rows_from(max(self._first_missing, self._first_step)):
                self._run.log(row, step=step)
            for path in offline_files:
                # `wandb sync --sync-all` skips a run that has this file.
                with suppress(FileNotFoundError):
                    Path(f"{path}.synced").touch()

    def add_speed(self, done: StepDone, interval: int, peak_of_others: int) -> None:
        """Record a finished step, and log everstep's own curves every `interval` steps."""
        if self._iteration is None:
            return
        # The speed leaves out a save before the step, so the first step's time must include it too.
        began = self._last_step_at or done.started_at - done.save_seconds
        self._last_step_at = done.at
        line = asdict(done) | asdict(done.step_metrics) | {"seconds": done.at - began}
        line["peak_memory_bytes"] = max(done.peak_memory_bytes or 0, peak_of_others) or None
        self._unplotted.append(line)
        if (iteration := done.step + 1) % interval:
            return
        points = speed_scalars(self._unplotted)
        self._unplotted = []
        if self._follower is not None:
            points |= self._follower.take_scalars()
        for name, value in points.items() if self._writer is not None else ():
            self._writer.add_scalar(name, value, iteration)
        if self._wandb is not None:
            self._wandb.log(points, iteration)

    def mark(self, iteration: int) -> None:
        """Record in the background that all values of `iteration` are logged."""
        if self._iteration is None:
            return
        self._iteration = iteration
        self._marks.append(Mark(self._iteration, self._event_bytes, self._rows))
        self._rows = []
        self._written = self._thread.submit(self._write)

    def once_written(self, call: Call) -> Any:
        """Wait until the logs of all finished iterations are on disk, and then run `call`.

        The wait lasts at most `PATIENCE_SECONDS`. Any thread may call this method.
        """
        written = self._written
        overdue = self._overdue
        if written is not None and (overdue is None or overdue.done()):
            self._overdue = None if wait([written], PATIENCE_SECONDS).done else written
        return call()

    def close(self) -> None:
        """Flush the logs at exit. Values logged after the last step count for that step."""
        self._stop_following(after_reading=True)
        if self._iteration is not None:
            self._marks.append(Mark(self._iteration, self._event_bytes, self._rows))
            with suppress(RuntimeError):  # An exiting interpreter has already ended the thread.
                wait([self._thread.submit(self._write)], CLOSING_SECONDS)
        elif self._writer is not None:
            self._writer.flush()

    def plan_ends(self) -> None:
        """End the writers, so that the next last rank can take over. Raises CannotStay."""
        atexit.unregister(self._send_held)
        self._held.clear()
        ended = self._thread.submit(self._end_writers)
        if wait([ended], LEAVING_SECONDS).not_done:
            raise CannotStay(f"TensorBoard or W&B did not close within {LEAVING_SECONDS:.0f} s")
        self._thread.shutdown()
        ended.result()

    def _end_writers(self) -> None:
        self._stop_following(after_reading=False)
        if self._writer is not None:
            self._writer.close()
        if self._run is not None:
            self._run.finish()
            self._wandb.teardown()

    def _stop_following(self, *, after_reading: bool) -> None:
        if self._follower is not None:
            self._follower.stop(after_reading=after_reading)

    def _after_last_incidents(self, call: Call) -> Any:
        self._stop_following(after_reading=True)
        return call()

    def _after_held(self, call: Call) -> Any:
        self._send_held()
        return call()

    def _send_held(self) -> None:
        held = self._held
        self._held = []
        if self._interruption is not None and not self._interruption.has_come:
            for call in held:
                call()

    def _log(self, call: Call) -> None:
        step = call.arguments.get("step")
        data = call.arguments["data"]
        if step is not None:
            # W&B would fetch each tensor from the GPU too, so it gets the numbers.
            data = call.arguments["data"] = {name: _plain(value) for name, value in data.items()}
            if not self._rows or self._rows[-1][0] != step:
                self._rows.append((int(step), {}))
            numbers = {
                name: value for name, value in data.items() if isinstance(value, int | float)
            }
            self._rows[-1][1].update(numbers)
        # W&B already has the earlier steps, and would print a warning for each value.
        if step is not None and step < self._first_missing:
            return
        if self._held and self._held[0].arguments["step"] != step:
            self._send_held()
        if step is None or self._interruption is None:
            call()
        else:
            self._held.append(call)

    def _write(self) -> None:
        marks = [self._marks.popleft() for _ in range(len(self._marks))]
        if not marks:
            return
        with self._recording() as record:
            path = self._event_file
            # A flush locks the writer against the training thread, so it is done only if needed.
            if self._writer and (path is None or path.stat().st_size < marks[-1].event_bytes):
                self._writer.flush()
            if path is not None:
                with path.open("rb") as file:
                    os.fsync(file.fileno())
            if record:
                record.add(marks)

    @contextmanager
    def _recording(self) -> Iterator[LoggedSteps | None]:
        """Yield the record of what each iteration logged, or None if it cannot be opened.

        A file error inside the `with` block only causes a warning.
        """
        try:
            self._record = self._record or LoggedSteps(self._folder)
        except OSError as error:
            self._warn(error)
        try:
            yield self._record
        except OSError as error:
            self._warn(error)

    def _warn(self, error: OSError) -> None:
        if not self._has_warned:
            self._has_warned = True
            say(
                f"WARNING: Cannot record the logged steps: {error}. TensorBoard and "
                "W&B may lack steps, or have them twice after a restart.",
                err=True,
            )


def _is_chosen(name: str, arguments: dict[str, Any]) -> bool:
    """Return whether the user has set the "id" or the "group" for this call of `wandb.init`."""
    setting = f"run_{name}"
    settings = arguments.get("settings") or {}
    value = settings.get(setting) if isinstance(settings, dict) else getattr(settings, setting, "")
    return bool(arguments.get(name) or value or os.environ.get(f"WANDB_{setting.upper()}"))


def _plain(value: Any) -> Any:
    """Return the number in a one-element tensor or array, and any other value unchanged."""
    is_scalar = hasattr(value, "item") and all(size == 1 for size in getattr(value, "shape", (0,)))
    return value.item() if is_scalar else value
