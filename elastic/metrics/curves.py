"""The curves of a run for TensorBoard or Weights & Biases, in a folder of its directory.

A thread reads the run's files, as the pages for Prometheus do (`elastic.metrics.page`), so neither
the leader nor a worker ever waits for it. Only the process that leads writes, what it reads while
it leads; it begins a file whenever it takes the lead, as TensorBoard may follow only the newest
one. Both packages are optional, and imported here alone.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any, Final

from everstep.elastic.run_files.run_reader import RunReader

READ_SECONDS: Final = 2.0
END_SECONDS: Final = 30.0
Write = Callable[[int, float, Mapping[str, float]], None]
"""Takes a step, its time and its values; no values: the steps from it on are taken again."""

_log = logging.getLogger(__name__)


class CurveLog(threading.Thread):
    """Writes the curves of the run in `run_dir` for `tool` while `leads` says so, until `finish`.

    `flops_per_token` and `peak_flops` are those of `elastic.launch.run_spec.RunSpec`.
    """

    def __init__(
        self,
        tool: str,
        run_dir: Path,
        leads: Callable[[], bool],
        flops_per_token: float,
        peak_flops: float | None,
    ) -> None:
        super().__init__(name=tool, daemon=True)
        self._run_dir = run_dir
        self._leads = leads
        self._flops_per_token, self._peak_flops = flops_per_token, peak_flops
        self._reader = RunReader(run_dir)
        self._is_over = threading.Event()
        # What an earlier process wrote is in its file.
        for _ in self._reader.batches():
            pass

    def run(self) -> None:
        """Write what is new, every few seconds."""
        write, is_last = None, False
        try:
            with ExitStack() as term:
                while not is_last:
                    is_last = self._is_over.wait(READ_SECONDS)
                    if not self._leads():
                        term.close()
                        write = None
                    elif write is None:
                        write = term.enter_context(TOOLS[self.name](self._run_dir))
                    for event, fields in self._reader.read():
                        values = dict(self._values(event, fields))
                        if write is not None and (values or event == "taken_back"):
                            write(fields["step"], fields["at"], values)
        except Exception:
            _log.exception("no more curves are written for train.%s", self.name)

    def finish(self) -> None:
        """Write the rest, and end."""
        self._is_over.set()
        self.join(END_SECONDS)

    def _values(self, event: str, fields: Mapping[str, Any]) -> Iterator[tuple[str, float]]:
        match event:
            case "step":
                for name in ("loss", "grad_norm", "valid_loss", "loss_scale", "learning_rate"):
                    if (value := fields.get(name)) is not None:
                        yield f"training/{name}", value
                for name, value in (fields.get("metrics") or {}).items():
                    if value is not None:
                        yield f"script/{name}", value
                yield "speed/seconds_waiting_for_data", fields["data_seconds"]
                if seconds := fields["seconds"]:
                    yield "speed/tokens_per_second", fields["tokens"] / seconds
                    if self._peak_flops is not None:
                        done = self._flops_per_token * fields["tokens"] / seconds
                        yield "speed/model_flops_utilization", done / self._peak_flops
            case "checkpoint":
                yield f"saves/{fields['tier']}_seconds", fields["seconds"]
                yield f"saves/{fields['tier']}_seconds_standing_still", fields["stall_seconds"]


@contextmanager
def _tensorboard(run_dir: Path) -> Iterator[Write]:
    from tensorboard.compat.proto.event_pb2 import Event, SessionLog
    from tensorboard.compat.proto.summary_pb2 import Summary
    from tensorboard.summary.writer.event_file_writer import EventFileWriter

    def write(step: int, at: float, values: Mapping[str, float]) -> None:
        if scalars := [Summary.Value(tag=tag, simple_value=each) for tag, each in values.items()]:
            file.add_event(Event(step=step, wall_time=at, summary=Summary(value=scalars)))
        else:
            # TensorBoard leaves out what it has from this step on.
            file.add_event(Event(step=step, session_log=SessionLog(status=SessionLog.START)))

    with closing(EventFileWriter(str(run_dir / "tensorboard"), flush_secs=READ_SECONDS)) as file:
        yield write


@contextmanager
def _wandb(run_dir: Path) -> Iterator[Write]:
    import wandb

    # Output and machine of the leader say nothing of training.
    settings = wandb.Settings(
        console="off",
        silent=True,
        x_disable_stats=True,
        x_disable_meta=True,
        x_disable_machine_info=True,
    )
    with wandb.init(dir=run_dir, group=run_dir.resolve().name, settings=settings) as run:
        # Its own steps cannot go back, as those of a job may.
        run.define_metric("*", step_metric="step")
        yield lambda step, _, values: run.log({"step": step, **values})
    wandb.teardown()


TOOLS: Final = {"tensorboard": _tensorboard, "wandb": _wandb}
