"""Keeps TensorBoard and W&B logging in one run across restarts, with each step logged once.

The last rank logs as in stock Megatron, and adds the speed, the memory and what `run_follower` has.
Before an iteration's snapshot is committed, a background thread syncs the iteration's events to
disk and records them in `logged_steps`. After a restart, the new last rank, on whichever node,
truncates the event files to the iteration that it loaded, unless the run has gone back. It also
opens the job's W&B run (`wandb_runs`, `wandb_client`) and sends the missing steps. Bridge's
MLflow run continues too (`mlflow_runs`).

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
from everstep.trainer.base.assignment import RankContext
from everstep.trainer.base.errors import CannotStay
from everstep.trainer.base.interruption import Interruption
from everstep.trainer.features.metrics.logged_steps import Attempt, LoggedSteps, Mark, Rows
from everstep.trainer.features.metrics.mlflow_runs import RUN_FILE, MlflowRun
from everstep.trainer.features.metrics.run_follower import RunFollower
from everstep.trainer.features.metrics.wandb_client import (
    RESUME_SECONDS,
    RETRY_SECONDS,
    Client,
    Relay,
    first_line,
    kill_uploader,
)
from everstep.trainer.features.metrics.wandb_runs import (
    Request,
    StoredRun,
    WandbRun,
    choose,
    new_id,
)
from everstep.trainer.hooks import hooks
from everstep.trainer.hooks.wrapping import Call, around, wrap
from everstep.trainer.script.training_options import training_options

PATIENCE_SECONDS = 2.0
"""The time that a snapshot waits for the logs to reach the disk. It does not wait at all while the
write of an earlier step is overdue."""
CLOSING_SECONDS = 60.0
"""The time that the end of the script waits for the logs to reach the disk."""
LEAVING_SECONDS = 10.0
"""The time that the loggers get to end with a plan, after which a new process is faster."""
KILLED_SECONDS = 5.0
"""The time that W&B then gets to notice that its own process was killed."""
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

    The methods do nothing until one of the `follow_*` methods has found a logger. Pass the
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
        self._mlflow: MlflowRun | None = None
        self._relay: Relay | None = None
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
            client = Client(wandb, call)
            if client.value("mode") == "disabled":
                return call()
            run = self._open_wandb(client)
            # W&B ignores steps in its shared mode, and disables itself if nobody logs in.
            if self._relay is None and run.settings.mode in ("disabled", "shared"):
                return run
            if self._relay is None:
                self._first_missing = run.step
            else:
                around(run, "log", self._pass_on)
                wandb.log = run.log
            self._run = run
            self._wandb = wandb
            # `wandb.init` has just replaced `wandb.log` with the run's method.
            around(wandb, "log", self._log)
            for name in ("log", "finish") if self._interruption else ():
                around(run, name, self._after_held)
            around(run, "finish", self._after_last_values)
            around(run, "log_artifact", _unless_wandb_fails)
            # This runs before the exit handler with which W&B ends the run.
            atexit.register(self._send_rest)
            with self._recording() as record:
                if record and self._is_offline:
                    record.note(offline_file=str(Path(run.settings.sync_file).absolute()))
            return run

        hooks.replace(wandb, "init", wrap(wandb.init, init))

    def follow_mlflow(self, mlflow: Any, name: str) -> None:
        """Make the next MLflow run, which the script calls `name`, continue the job's run."""
        if self._mlflow is not None:
            return
        stored = StoredRun(self._folder, name, RUN_FILE)
        ours, store = self._choose(stored, Request(), self._find_attempt(), unused="")
        # Bridge may open the run only after `begin` has erased the signs of a rollback.
        store(ours)
        self._mlflow = MlflowRun(mlflow, ours.id, lambda new: store(ours._replace(id=new)))

    def _choose(
        self, stored: StoredRun, request: Request, attempt: Attempt, unused: str
    ) -> tuple[WandbRun, Callable[[WandbRun], None]]:
        """Return the run to log to, and a function that stores one unless the last was unread."""
        last, is_copy, left = None, False, ""
        is_read = False
        with self._recording() as record:
            if record:
                last, is_copy = stored.read()
                left = record.left_behind(attempt)
                is_read = True

        def store(run: WandbRun) -> None:
            if is_read:
                with self._recording():
                    stored.write(run)

        return choose(request, last, attempt.iteration, left, is_copy=is_copy, unused=unused), store

    def _open_wandb(self, client: Client) -> Any:
        """Return the job's W&B run, or an offline one that stands in for it."""
        request = client.request()
        attempt = self._find_attempt()
        stored = StoredRun(self._folder, request.name)
        ours, store = self._choose(stored, request, attempt, new_id())
        seconds = RESUME_SECONDS if self._record and not self._record.is_first else None

        def keep(run: WandbRun) -> None:
            self._first_step = run.first_step
            store(run)

        def open_run(seconds: float | None, **settings: Any) -> Any:
            run, opened = client.open(ours, attempt.iteration, seconds, **settings)
            if opened != ours:
                keep(opened)
            return run

        def connect() -> tuple[Any, Rows]:
            run = open_run(RETRY_SECONDS, silent=True)
            with self._recording() as record:
                return run, record.rows_from(max(run.step, self._first_step)) if record else []
            return run, []

        keep(ours)
        try:
            return open_run(seconds)
        except Exception as error:
            stand_in = client.open_stand_in(ours)
            say(
                "WARNING: Training continues, and logs offline until W&B opens the job's run: "
                + first_line(error),
                err=True,
            )
        if client.value("mode") != "shared":
            client.go_beside(stand_in)
            self._relay = Relay(connect)
        return stand_in

    @property
    def _is_offline(self) -> bool:
        """Whether the user has chosen W&B's offline mode."""
        return self._run is not None and self._run.offline and self._relay is None

    def begin(self, iteration: int) -> None:
        """Make this attempt's logs end exactly at `iteration`, where training resumes."""
        if self._writer is None and self._run is None and self._mlflow is None:
            return
        self._iteration = iteration
        if self._follower is not None and (self._writer or self._run):
            self._follower.start(self._writer and self._writer.log_dir, self._relay or self._run)
        if (last := self._first_missing - 1) > iteration:
            say(f"W&B already has the iterations up to {last}, and keeps their values.")
        self._resume_logs(iteration)
        if self._relay is not None:
            self._relay.start()

    def _resume_logs(self, iteration: int) -> None:
        with self._recording() as record:
            if record is None:
                return
            attempt = self._find_attempt()
            record.note(begins=iteration, generation=attempt.generation, options=attempt.options)
            offline_files = record.offline_files(attempt, self._run.id) if self._is_offline else []
            record.roll_back(iteration, attempt, self._event_file and self._event_file.parent)
            if self._run is None or self._relay is not None:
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
        atexit.unregister(self._send_rest)
        self._held.clear()
        if self._mlflow is not None:
            # Its active run belongs to this thread.
            self._mlflow.leave()
        ended = self._thread.submit(self._end_writers)
        # In an outage, W&B retries its uploads for good. The next process sends those rows again.
        is_late = wait([ended], LEAVING_SECONDS).not_done
        if is_late and (not kill_uploader() or wait([ended], KILLED_SECONDS).not_done):
            raise CannotStay(f"TensorBoard or W&B did not close within {LEAVING_SECONDS:.0f} s")
        self._thread.shutdown()
        ended.result()

    def _end_writers(self) -> None:
        self._stop_following(after_reading=False)
        if self._writer is not None:
            self._writer.close()
        if self._run is not None:
            for end in self._run.finish, self._wandb.teardown:
                with suppress(Exception, SystemExit):  # Both raise once W&B's process is dead.
                    end()

    def _stop_following(self, *, after_reading: bool) -> None:
        if self._follower is not None:
            self._follower.stop(after_reading=after_reading)

    def _after_last_values(self, call: Call) -> Any:
        self._stop_following(after_reading=True)
        self._send_rest()
        return call()

    def _send_rest(self) -> None:
        self._send_held()
        if self._relay is not None:
            self._relay.end(CLOSING_SECONDS)

    def _pass_on(self, call: Call) -> Any:
        if self._relay is not None:
            given = call.arguments
            self._relay.add(given.get("step"), _numbers(given["data"]), given.get("commit"))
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
            self._rows[-1][1].update(_numbers(data))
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


def _unless_wandb_fails(call: Call) -> Any:
    """Megatron logs each checkpoint as an artifact, for which a new client must first log in."""
    from wandb import Error

    try:
        return call()
    except Error as error:
        say(f"WARNING: Cannot log an artifact to W&B: {first_line(error)}", err=True)
        return call.arguments["artifact_or_path"]


def _numbers(data: dict[str, Any]) -> dict[str, Any]:
    values = ((name, _plain(value)) for name, value in data.items())
    return {name: value for name, value in values if isinstance(value, int | float)}


def _plain(value: Any) -> Any:
    """Return the number in a one-element tensor or array, and any other value unchanged."""
    is_scalar = hasattr(value, "item") and all(size == 1 for size in getattr(value, "shape", (0,)))
    return value.item() if is_scalar else value
